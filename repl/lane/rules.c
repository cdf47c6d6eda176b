/* The events of the rules that both roles have: the clock, arrivals and the disk's results. */

#include "rules.h"

#include <string.h>

void rules_begin_run(Rules *rules, double now_s)
{
    Journal *journal = &rules->journal;
    journal->reads = 0;
    journal->carried = 0;
    journal->begun.count = 0;
    journal->written.count = 0;
    journal->covered = 0;
    journal->unmarked.count = 0;
    journal->unsaved.count = 0;
    journal->wants_sync = false;
    journal->wants_credit = false;
    journal->wants_recall = false;
    for (int link = 0; link < LINKS; link++) {
        journal->first_seqs[link] = rules->grant.links[link].sent_seq;
        journal->heard_s[link] = 0;
    }
    const Inbound *inbound = &rules->grant.inbound;
    if (inbound->is_open)
        journal->first_seqs[inbound->link] = inbound->last_seq;

    rules->now_s = now_s;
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

/* Return whether a transfer has whole sectors, fits a slot, and lies within `size_bytes`. */
static bool has_ordinary_size(const Rules *rules, const Header *header, uint64_t size_bytes)
{
    if (header->length == 0 || header->length > TRANSFER_BYTES_MAX)
        return false;
    if (header->offset % rules->sector_bytes || header->length % rules->sector_bytes)
        return false;
    return header->offset <= size_bytes && header->length <= size_bytes - header->offset;
}

/* The same for a write. One of the last byte could hide a truncation, so Python checks first. */
static bool is_ordinary_write(const Rules *rules, const Header *header)
{
    return has_ordinary_size(rules, header, rules->grant.size_bytes - 1);
}

static Decline judge_frame(const Rules *rules, const Header *header)
{
    const Inbound *inbound = &rules->grant.inbound;
    if (!inbound->is_open || inbound->link != header->stream)
        return DECLINE_NO_GRANT;
    if (header->kind == KIND_SYNC_FRAME)
        return header->length ? DECLINE_SIZE : DECLINE_NONE;
    if (header->length > rules->frame_bytes_max || !is_ordinary_write(rules, header))
        return DECLINE_SIZE;
    return DECLINE_NONE;
}

static Decline judge_request(const Rules *rules, const Header *header)
{
    const Client *client = &rules->clients[header->stream];
    if (!(header->kind == KIND_READ ? rules->grant.may_read : rules->grant.may_write))
        return DECLINE_NO_GRANT;
    if (client->in_flight >= client->requests_max)
        return DECLINE_LIMIT;
    if (header->kind == KIND_FLUSH)
        return header->flags || header->offset || header->length ? DECLINE_COMMAND : DECLINE_NONE;
    if (header->flags & ~(uint32_t)REQUEST_FLAG_FUA)
        return DECLINE_COMMAND;
    if (!has_ordinary_size(rules, header, client->size_bytes))
        return DECLINE_SIZE;
    if (client->in_flight_bytes + header->length > client->bytes_max)
        return DECLINE_LIMIT;
    if (rules->in_flight_bytes + header->length > client->total_bytes_max)
        return DECLINE_MEMORY;
    if (header->kind == KIND_READ)
        return DECLINE_NONE;
    if (!client->may_write)
        return DECLINE_NEW_WRITER;
    return is_ordinary_write(rules, header) ? DECLINE_NONE : DECLINE_SIZE;
}

Slot *rules_admit(Rules *rules, const Header *header)
{
    bool is_frame = header->stream < LINKS;
    Decline why = is_frame ? judge_frame(rules, header) : judge_request(rules, header);
    if (why != DECLINE_NONE) {
        rules_decline(rules, header->stream, why);
        return NULL;
    }
    Slot *slot = slots_take(&rules->slots, header);
    if (slot)
        slot->arrived_s = rules->now_s;
    return slot;
}

/* Return what a request counts against the clients' memory limits. Frames are not part of those. */
static uint64_t limited_bytes(const Slot *slot)
{
    return slot->header.stream < LINKS ? 0 : slot->header.length;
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
    client->in_flight--;
    client->in_flight_bytes -= limited_bytes(slot);
    rules->in_flight_bytes -= limited_bytes(slot);
}

void rules_arrived(Rules *rules, Slot *slot)
{
    int stream = slot->header.stream;
    slot->stage = STAGE_WAITING;
    slot->arrived_s = rules->now_s;
    enter_flight(rules, slot);
    if (stream < LINKS)
        rules->journal.heard_s[stream] = rules->now_s;
}

void rules_transfer_ended(Rules *rules, Slot *slot, int32_t result)
{
    slot->result = result;
    if (slot->stage == STAGE_DROPPED) {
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
    leave_flight(rules, slot);
    if (slot->stage == STAGE_FAILED)
        rules->failed_slots--;

    if (slot->stage == STAGE_ON_DISK)
        slot->stage = is_change(slot) ? STAGE_RECALLED : STAGE_DROPPED;
    else if (is_change(slot) && slot->stage > STAGE_ON_DISK)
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

bool journal_has_space(Rules *rules)
{
    if (rules->journal.begun.count < JOURNAL_MAX)
        return true;
    rules->needs_core = true;
    return false;
}

/* Add a request's range. A list has space for a full journal, and for all that began before it. */
void journal_add(Spans *spans, const Slot *slot)
{
    spans->each[spans->count++] = (Span){slot->header.offset, slot->header.length};
}
