/* The primary's frames on a secondary. repl/core/replication/receiver.py is the reference.
 *
 * All frames of the core precede those of the lane. A frame goes to the disk in the moment in which
 * it begins, and until then no later one begins.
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
static bool is_prepared(Rules *rules, Slot *slot)
{
    bool is_marked = blocks_are_marked(rules, slot);
    bool is_saved = blocks_are_saved(rules, slot);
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
    if (blocks_are_pinned(rules, slot)) {
        rules_decline(rules, inbound->link, DECLINE_PIN);
        return false;
    }
    if (!is_prepared(rules, slot) || !journal_has_space(rules))
        return false;
    if (blocks_are_busy(rules, slot) || blocks_are_taken(rules, slot))
        return false;

    inbound->last_seq = header->id;
    journal_add(&rules->journal.begun, slot);
    if (header->flags & FRAME_FLAG_RECEIPT) {
        inbound->received_seq = header->id;
        rules->owes_ack = true;
    }
    slot->stage = STAGE_ON_DISK;
    rules->effects->start_transfer(rules, slot);
    return true;
}

static void begin_frames(Rules *rules)
{
    bool is_blocked = false;
    for (Slot *slot = rules->slots.oldest, *next; slot; slot = next) {
        next = slot->newer;
        if (slot->stage != STAGE_WAITING)
            continue;
        bool is_write = slot->header.kind == KIND_WRITE_FRAME;
        if (!is_blocked)
            is_blocked = !(is_write ? begin_write_frame : begin_sync_frame)(rules, slot);
        else if (is_write)
            is_prepared(rules, slot); /* so that one commit and one save serve all that wait */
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
        rules_finish(rules, slot);
    }
}

static void acknowledge(Rules *rules)
{
    const Inbound *inbound = &rules->grant.inbound;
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
    if (!rules->grant.inbound.must_wait)
        begin_frames(rules);
    if (rules->owes_ack)
        acknowledge(rules);
}
