/* The events of the rules that both roles have: the clock, arrivals and the disk's results. */

#include "rules.h"

#include <string.h>

void rules_begin_run(Rules *rules, double now_s)
{
    Journal *journal = &rules->journal;
    journal->reads = 0;
    journal->read_bytes = 0;
    journal->checked_bytes = 0;
    journal->carried = 0;
    journal->begun.count = 0;
    journal->trimmed_bytes = 0;
    journal->written.count = 0;
    journal->covered = 0;
    journal->unmarked.count = 0;
    journal->unsaved.count = 0;
    journal->wants_sync = false;
    journal->wants_credit = false;
    journal->wants_recall = false;
    journal->leaving = DECLINE_NONE;
    for (int link = 0; link < LINKS; link++) {
        journal->first_seqs[link] = rules->grant.links[link].sent_seq;
        journal->heard_s[link] = 0;
    }
    const Inbound *inbound = &rules->grant.inbound;
    if (inbound->is_open)
        journal->first_seqs[inbound->link] = inbound->last_seq;
    /* A checkpoint may have cleared the intents that an earlier run has asked for. */
    for (Slot *slot = rules->slots.oldest; slot; slot = slot->newer)
        slot->has_asked_for_intents = false;

    rules->now_s = now_s;
    /* The core may have taken the ACK of a write in the lane. */
    rules_time_peer(rules);
    rules->needs_core = false;
    rules->owes_ack = false;
    memset(rules->declined, 0, sizeof rules->declined);
}

bool rules_tick(Rules *rules, double now_s)
{
    /* The reading is discarded, so that the core sees the pause too. */
    if (now_s - rules->now_s > rules->pause_s) {
        rules->needs_core = true;
        return false;
    }
    rules->now_s = now_s;
    return true;
}

void rules_decline(Rules *rules, int stream, Decline why)
{
    if (rules->declined[stream] == DECLINE_NONE)
        rules->declined[stream] = why;
    rules->needs_core = true;
}

/* Let Python take one request after this run. The others of its stream stay. */
void rules_leave(Rules *rules, Slot *slot, Decline why)
{
    assert(slot->stage == STAGE_WAITING || slot->stage == STAGE_HELD || why == DECLINE_DIGEST);
    slot->is_leaving = true;
    rules->journal.leaving = why;
    rules->needs_core = true;
}

/* Return whether a range is not empty, and lies within `size_bytes`. */
static bool is_inside(const Header *header, uint64_t size_bytes)
{
    if (header->length == 0)
        return false;
    return header->offset <= size_bytes && header->length <= size_bytes - header->offset;
}

static bool is_aligned(const Header *header, uint64_t block_bytes)
{
    return header->offset % block_bytes == 0 && header->length % block_bytes == 0;
}

static Decline judge_frame(const Rules *rules, const Header *header)
{
    const Inbound *inbound = &rules->grant.inbound;
    if (!inbound->is_open || inbound->link != header->stream)
        return DECLINE_NO_GRANT;
    if (payload_bytes(header) > rules->frame_bytes_max)
        return DECLINE_SIZE;
    if (header->kind == KIND_SYNC_FRAME && header->length)
        return DECLINE_SIZE;
    bool has_range = header->kind == KIND_WRITE_FRAME || header->kind == KIND_ZERO_FRAME;
    if (has_range && !is_inside(header, rules->grant.size_bytes))
        return DECLINE_SIZE;
    return DECLINE_NONE;
}

static uint32_t allowed_flags(Kind kind)
{
    return kind == KIND_ZEROES ? REQUEST_FLAG_FUA | REQUEST_FLAG_NO_HOLE : REQUEST_FLAG_FUA;
}

/* Python does not validate a request that it takes from a slot, so only a valid one gets a slot. */
static Decline judge_request(const Rules *rules, const Header *header)
{
    const Client *client = &rules->clients[header->stream];
    if (!(header->kind == KIND_READ ? rules->grant.may_read : rules->grant.may_write))
        return DECLINE_NO_GRANT;
    if (client->in_flight >= client->requests_max)
        return DECLINE_LIMIT;
    if (header->kind == KIND_FLUSH)
        return header->flags || header->offset || header->length ? DECLINE_COMMAND : DECLINE_NONE;
    if (header->flags & ~allowed_flags(header->kind))
        return DECLINE_COMMAND;
    if (!is_inside(header, client->size_bytes) || !is_aligned(header, client->block_bytes))
        return DECLINE_SIZE;
    if (data_bytes(header) > TRANSFER_BYTES_MAX)
        return DECLINE_SIZE;
    if (client->in_flight_bytes + data_bytes(header) > client->bytes_max)
        return DECLINE_LIMIT;
    if (rules->in_flight_bytes + data_bytes(header) > client->total_bytes_max)
        return DECLINE_MEMORY;
    return header->kind == KIND_READ || client->may_write ? DECLINE_NONE : DECLINE_NEW_WRITER;
}

/* Return why the lane cannot carry a request that has a slot, or DECLINE_NONE. */
static Decline oddity_of(const Rules *rules, const Slot *slot)
{
    const Header *header = &slot->header;
    if (header->kind == KIND_ZEROES)
        return DECLINE_COMMAND;
    bool only_punches = (header->flags & ~(uint32_t)FRAME_FLAG_RECEIPT) == FRAME_FLAG_PUNCH;
    if (header->kind == KIND_ZERO_FRAME && !only_punches)
        return DECLINE_CONTROL_FRAME;
    if (header->kind == KIND_ORDERED_FRAME || header->kind == KIND_URGENT_FRAME)
        return DECLINE_CONTROL_FRAME;
    if (header->kind == KIND_FLUSH || header->kind == KIND_SYNC_FRAME)
        return DECLINE_NONE;
    if (!is_aligned(header, rules->sector_bytes))
        return DECLINE_SIZE;
    /* A write of the last byte could hide a truncation, so Python checks first. */
    if (is_change(slot) && !is_inside(header, rules->grant.size_bytes - 1))
        return DECLINE_SIZE;
    return DECLINE_NONE;
}

Slot *rules_admit(Rules *rules, const Header *header)
{
    Decline why = is_frame(header) ? judge_frame(rules, header) : judge_request(rules, header);
    if (why != DECLINE_NONE) {
        rules_decline(rules, header->stream, why);
        return NULL;
    }
    Slot *slot = slots_take(&rules->slots, header);
    if (slot)
        slot->odd = oddity_of(rules, slot);
    return slot;
}

/* Return what a request counts against the clients' memory limits. Frames are not part of those. */
static uint64_t limited_bytes(const Slot *slot)
{
    return is_frame(&slot->header) ? 0 : data_bytes(&slot->header);
}

/* Count a request that has arrived whole. */
static void enter_flight(Rules *rules, const Slot *slot)
{
    Client *client = &rules->clients[slot->header.stream];
    client->in_flight++;
    client->in_flight_bytes += limited_bytes(slot);
    rules->in_flight_bytes += limited_bytes(slot);
}

/* Count a request that has ended, or that Python has taken. */
static void leave_flight(Rules *rules, const Slot *slot)
{
    Client *client = &rules->clients[slot->header.stream];
    assert(client->in_flight > 0 && client->in_flight_bytes >= limited_bytes(slot));
    client->in_flight--;
    client->in_flight_bytes -= limited_bytes(slot);
    rules->in_flight_bytes -= limited_bytes(slot);
}

void rules_arrived(Rules *rules, Slot *slot)
{
    assert(slot->stage == STAGE_FILLING);
    int stream = slot->header.stream;
    slot->stage = STAGE_WAITING;
    slot->arrived_s = rules->now_s;
    enter_flight(rules, slot);
    if (stream < LINKS)
        rules->journal.heard_s[stream] = rules->now_s;
}

void rules_transfer_ended(Rules *rules, Slot *slot, int32_t result)
{
    assert(is_in_kernel(slot));
    slot->result = result;
    slot->has_result = true;
    if (slot->awaits_tables)
        return;
    if (slot->stage == STAGE_DROPPED) {
        slot->stage = STAGE_RETURNED;
        slots_release(&rules->slots, slot);
    } else if (slot->stage == STAGE_RECALLED) {
        slot->stage = STAGE_RETURNED;
        rules->needs_core = true;
    } else if (result < 0 || (uint64_t)result != slot->header.length) {
        /* The lane judges no failure, and does nothing more until Python has the request. */
        slot->stage = STAGE_FAILED;
        rules->failed_slots++;
        rules->journal.wants_recall |= is_change(slot);
        rules_decline(rules, slot->header.stream, DECLINE_DISK_ERROR);
    } else {
        slot->stage = STAGE_ENDED;
        if (is_change(slot)) {
            journal_add(&rules->journal.written, slot);
            rules->grant.syncs.is_unsynced = true;
        }
        if (slot->syncs_early)
            rules->sync_needed = rules->grant.syncs.begun + 1;
    }
}

void rules_advance(Rules *rules)
{
    if (rules->failed_slots)
        return;
    if (rules->grant.inbound.is_open)
        inbound_advance(rules);
    else
        clients_advance(rules);
    syncs_advance(rules);
    if (!journal_has_space(rules))
        rules->needs_core = true;
}

bool rules_has_waiting(const Rules *rules)
{
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (slot->stage == STAGE_WAITING)
            return true;
    }
    return false;
}

/* Release the slot of a request that the lane has carried to its end. */
void rules_finish(Rules *rules, Slot *slot)
{
    leave_flight(rules, slot);
    if (slot->header.kind != KIND_SYNC_FRAME)
        rules->journal.carried++;
    slots_release(&rules->slots, slot);
}

void rules_hand_over(Rules *rules, Slot *slot)
{
    assert(slot->stage == STAGE_WAITING || is_begun(slot));
    leave_flight(rules, slot);
    slot->is_leaving = false;
    if (slot->stage == STAGE_FAILED)
        rules->failed_slots--;

    if (slot->stage == STAGE_ON_DISK)
        slot->stage = is_change(slot) ? STAGE_RECALLED : STAGE_DROPPED;
    else if (is_change(slot) && is_past_disk(slot))
        slot->stage = STAGE_RETURNED;
    else
        slots_release(&rules->slots, slot);
}

void rules_end_epoch(Rules *rules)
{
    rules->sync_needed = 0;
    /* The next connection numbers its frames anew. */
    rules->sync_covers_seq = 0;
}

bool journal_has_space(const Rules *rules)
{
    return rules->journal.begun.count < JOURNAL_MAX;
}

/* Add a request's range. */
void journal_add(Spans *spans, const Slot *slot)
{
    assert(spans->count < SPANS_MAX);
    spans->each[spans->count++] = (Span){slot->header.offset, slot->header.length};
}

void journal_add_begun(Rules *rules, const Slot *slot)
{
    journal_add(&rules->journal.begun, slot);
    if (is_punch(slot))
        rules->journal.trimmed_bytes += slot->header.length;
}
