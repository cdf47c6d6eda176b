/* The primary's frames on a secondary. repl/core/replication/receiver.py is the reference.
 *
 * Frames begin in their order, on whichever path. In the lane, a frame goes to the disk in the
 * moment in which it begins. Each path counts a frame as applied only after all earlier ones.
 */

#include "rules.h"

static bool begin_sync_frame(Rules *rules, Slot *slot)
{
    Inbound *inbound = &rules->grant.inbound;
    uint64_t seq = slot->header.id;
    if (seq > inbound->last_seq) {
        rules_decline(rules, inbound->link, DECLINE_CONTROL_FRAME);
        return false;
    }
    if (seq > inbound->sync_seq && seq > inbound->sync_wanted_seq)
        inbound->sync_wanted_seq = inbound->last_seq;
    rules_finish(rules, slot);
    return true;
}

/* Return whether a frame has its intents and its save. Ask the core for both at once. */
static bool prepare_frame(Rules *rules, Slot *slot)
{
    bool is_marked = blocks_seek_intents(rules, slot);
    bool is_saved = blocks_seek_save(rules, slot);
    return is_marked && is_saved;
}

static bool begin_write_frame(Rules *rules, Slot *slot)
{
    Inbound *inbound = &rules->grant.inbound;
    const Header *header = &slot->header;
    if (header->id != inbound->last_seq + 1 || header->generation != inbound->generation) {
        rules_decline(rules, inbound->link, DECLINE_CONTROL_FRAME);
        return false;
    }
    if (is_punch(slot) && !blocks_may_be_punched(rules, slot)) {
        rules_leave(rules, slot, DECLINE_CONTROL_FRAME);
        return false;
    }
    if (blocks_are_pinned(rules, slot)) {
        rules_leave(rules, slot, DECLINE_PIN);
        return false;
    }
    if (!prepare_frame(rules, slot) || !journal_has_space(rules))
        return false;
    if (blocks_are_busy(rules, slot) || blocks_are_taken(rules, slot))
        return false;

    inbound->last_seq = header->id;
    journal_add_begun(rules, slot);
    if (header->flags & FRAME_FLAG_RECEIPT) {
        inbound->received_seq = header->id;
        rules->owes_ack = true;
    }
    slot->stage = STAGE_ON_DISK;
    rules->effects->start_transfer(rules, slot);
    return true;
}

/* Begin the oldest waiting frame, and return whether the next one may follow in this run. */
static bool begin_frame(Rules *rules, Slot *slot)
{
    if (slot->odd != DECLINE_NONE) {
        rules_leave(rules, slot, slot->odd);
        return false;
    }
    if (slot->header.kind == KIND_SYNC_FRAME)
        return begin_sync_frame(rules, slot);
    return begin_write_frame(rules, slot);
}

static void begin_frames(Rules *rules)
{
    bool must_wait = rules->grant.inbound.must_wait;
    bool is_blocked = must_wait;
    for (Slot *slot = rules->slots.oldest, *next; slot; slot = next) {
        next = slot->newer;
        if (slot->stage != STAGE_WAITING)
            continue;
        if (!is_blocked)
            is_blocked = !begin_frame(rules, slot);
        else if (slot->header.kind == KIND_URGENT_FRAME)
            rules_leave(rules, slot, slot->odd);
        else if (slot->header.kind == KIND_WRITE_FRAME && !must_wait)
            prepare_frame(rules, slot); /* so that one commit and one save serve all that wait */
    }
}

/* Move the applied watermark over the frames that have ended, up to the first gap. */
static void count_applied(Rules *rules)
{
    Inbound *inbound = &rules->grant.inbound;
    for (Slot *slot = rules->slots.oldest, *next; slot; slot = next) {
        next = slot->newer;
        if (slot->stage != STAGE_ENDED || slot->header.id != inbound->applied_seq + 1)
            continue;
        inbound->applied_seq = slot->header.id;
        rules->owes_ack = true;
        if (inbound->applied_seq == inbound->wake_applied_seq)
            rules->needs_core = true;
        rules_finish(rules, slot);
    }
}

static void acknowledge(Rules *rules)
{
    const Inbound *inbound = &rules->grant.inbound;
    assert(inbound->durable_seq <= inbound->applied_seq);
    assert(inbound->applied_seq <= inbound->last_seq);
    Frame ack = {
        .type = FRAME_ACK,
        .seq = inbound->applied_seq,
        .offset = inbound->durable_seq,
        .length = inbound->received_seq,
        .generation = rules->grant.generation,
    };
    rules->effects->send(rules, inbound->link, &ack);
    rules->owes_ack = false;
}

void inbound_advance(Rules *rules)
{
    count_applied(rules);
    begin_frames(rules);
    if (rules->owes_ack)
        acknowledge(rules);
}
