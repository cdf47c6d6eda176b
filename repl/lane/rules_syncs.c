/* Syncs on both roles, and the wait of a flush. repl/core/state/durability.py is the reference.
 *
 * A sync covers the writes that had ended when it began, on either path.
 */

#include "rules.h"

/* Ask a peer to make everything durable that it has been sent. */
void syncs_ask_peer(Rules *rules, int index)
{
    Link *link = &rules->grant.links[index];
    link->sync_asked_seq = link->sent_seq;
    Frame frame = {
        .type = FRAME_SYNC,
        .seq = link->sent_seq,
        .generation = rules->grant.generation,
    };
    rules->effects->send(rules, index, &frame);
}

/* Let a request wait until all writes that are complete now are durable on all replicas. */
void syncs_require(Rules *rules, Slot *slot)
{
    const Syncs *syncs = &rules->grant.syncs;
    slot->stage = STAGE_SYNCING;
    slot->sync_number = syncs->is_unsynced ? syncs->begun + 1 : syncs->begun;
    if (slot->sync_number > rules->sync_needed)
        rules->sync_needed = slot->sync_number;

    for (int index = 0; index < LINKS; index++) {
        const Link *link = &rules->grant.links[index];
        if (!link->is_awaited)
            continue;
        slot->durable_seqs[index] = link->acked_seq;
        if (link->acked_seq > link->sync_asked_seq && link->acked_seq > link->durable_seq)
            syncs_ask_peer(rules, index);
    }
}

bool syncs_are_done(const Rules *rules, const Slot *slot)
{
    for (int index = 0; index < LINKS; index++) {
        if (rules->grant.links[index].durable_seq < slot->durable_seqs[index])
            return false;
    }
    return rules->grant.syncs.ended >= slot->sync_number;
}

static bool is_sync_wanted(const Rules *rules)
{
    const Inbound *inbound = &rules->grant.inbound;
    if (!inbound->is_open)
        return rules->sync_needed > rules->grant.syncs.begun;
    return inbound->sync_wanted_seq > inbound->sync_seq &&
           inbound->applied_seq >= inbound->sync_wanted_seq;
}

static void begin_sync(Rules *rules)
{
    Syncs *syncs = &rules->grant.syncs;
    Inbound *inbound = &rules->grant.inbound;
    assert(!rules->owns_sync);
    syncs->begun++;
    syncs->is_unsynced = false;
    rules->journal.covered = rules->journal.written.count;
    rules->owns_sync = true;
    rules->sync_begun_s = rules->now_s;
    rules->sync_covers_seq = inbound->applied_seq;
    inbound->sync_seq = inbound->applied_seq;
    rules->effects->start_sync(rules);
}

void syncs_advance(Rules *rules)
{
    const Syncs *syncs = &rules->grant.syncs;
    if (syncs->begun != syncs->ended || !is_sync_wanted(rules))
        return;
    if (syncs->by == SYNC_BY_LANE) {
        begin_sync(rules);
    } else {
        rules->journal.wants_sync = syncs->by == SYNC_ON_REQUEST;
        rules->needs_core = true;
    }
}

void rules_sync_ended(Rules *rules, bool has_succeeded)
{
    Syncs *syncs = &rules->grant.syncs;
    Inbound *inbound = &rules->grant.inbound;
    assert(rules->owns_sync);
    rules->owns_sync = false;
    if (!has_succeeded) {
        rules->needs_core = true;
        return;
    }
    syncs->ended = syncs->begun;
    latency_add(&rules->latency, TIMED_SYNC, rules->now_s - rules->sync_begun_s);
    if (inbound->is_open && rules->sync_covers_seq > inbound->durable_seq) {
        inbound->durable_seq = rules->sync_covers_seq;
        rules->owes_ack = true;
    }
    if (syncs->wakes_core)
        rules->needs_core = true;
}
