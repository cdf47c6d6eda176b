/* The requests of clients on a primary. repl/core/replication/writes.py is the reference. */

#include "rules.h"

enum { LOCKSTEP_FLUSHES = 2 };

/* Return whether the read lease holds. If not, the core must look at it. */
static bool has_lease(Rules *rules)
{
    if (rules->now_s <= rules->grant.lease_ends_s)
        return true;
    rules->needs_core = true;
    return false;
}

/* Return whether the I/O limits let a request begin. If not, it must wait in Python's queue. */
static bool pass_limits(Rules *rules, const Slot *slot)
{
    if (!limits_allow(rules)) {
        rules_decline(rules, slot->header.stream, DECLINE_IO_LIMIT);
        return false;
    }
    limits_charge(rules, slot);
    return true;
}

/* Let a request go that has waited long. Python's own requests could keep overtaking it here. */
static void leave_if_overdue(Rules *rules, Slot *slot)
{
    if (rules->now_s - slot->arrived_s > rules->grant.wait_s_max)
        rules_leave(rules, slot, DECLINE_SLOW);
}

/* Let a request go that the lane cannot carry, once no overlapping one must precede it. */
static void leave_in_turn(Rules *rules, Slot *slot, Decline why)
{
    if (!blocks_are_taken(rules, slot))
        rules_leave(rules, slot, why);
}

static void begin_read(Rules *rules, Slot *slot)
{
    if (!has_lease(rules) || blocks_are_taken(rules, slot))
        return;
    if (blocks_are_busy(rules, slot)) {
        leave_if_overdue(rules, slot);
        return;
    }
    if (!digests_expect(rules, slot)) {
        rules_leave(rules, slot, DECLINE_DIGEST);
        return;
    }
    if (!pass_limits(rules, slot))
        return;
    rules->journal.reads++;
    slot->stage = STAGE_ON_DISK;
    rules->effects->start_transfer(rules, slot);
    digests_read_tables(rules, slot);
}

/* Notice a client that flushes after each write, so that its next write is synced at once. */
static void expect_flush(Rules *rules)
{
    uint64_t writes = rules->grant.number - rules->flushed_number;
    rules->flushed_number = rules->grant.number;
    if (writes > 1)
        rules->lockstep_flushes = 0;
    else if (writes == 1 && rules->lockstep_flushes < LOCKSTEP_FLUSHES)
        rules->lockstep_flushes++;
    if (rules->lockstep_flushes == LOCKSTEP_FLUSHES)
        rules->expected_number = rules->grant.number + 1;
}

static void begin_flush(Rules *rules, Slot *slot)
{
    /* A flush with nothing to sync asks no member. It would not cover a successor's writes. */
    if (!has_lease(rules))
        return;
    expect_flush(rules);
    syncs_require(rules, slot);
}

static void make_punch(Frame *frame)
{
    frame->type = FRAME_ZERO;
    frame->flags |= FRAME_FLAG_PUNCH;
    frame->payload = NULL;
    frame->payload_bytes = 0;
}

/* Send a write over one link, in as many frames as it needs. */
static void replicate(Rules *rules, Slot *slot, int index)
{
    Link *link = &rules->grant.links[index];
    for (uint64_t sent = 0; sent < slot->header.length;) {
        uint64_t rest = slot->header.length - sent;
        bool is_last = rest <= rules->frame_bytes_max;
        uint64_t length = is_last ? rest : rules->frame_bytes_max;
        link->sent_seq++;
        Frame frame = {
            .type = FRAME_WRITE,
            .flags = is_last && link->asks_for_receipts ? FRAME_FLAG_RECEIPT : 0,
            .seq = link->sent_seq,
            .offset = slot->header.offset + sent,
            .length = length,
            .generation = rules->grant.generation,
            .payload = slot->data + sent,
            .payload_bytes = (uint32_t)length,
        };
        if (is_punch(slot))
            make_punch(&frame);
        rules->effects->send(rules, index, &frame);
        sent += length;
    }
    slot->seqs[index] = link->sent_seq;
    slot->needs_receipt[index] = link->waits_for_receipts;
    if (slot->syncs_early && link->is_awaited)
        syncs_ask_peer(rules, index);
}

/* Return whether the send window takes a write. If not, record that the write waits for it. */
static bool seek_credit(Rules *rules, Slot *slot)
{
    const Credit *credit = &rules->grant.credit;
    int64_t length = (int64_t)payload_bytes(&slot->header);
    /* Small writes must not keep overtaking a larger one. */
    if (length <= credit->free_bytes && !rules->journal.wants_credit)
        return true;
    if (length > credit->waiting_bytes_max && !rules->journal.begun.count) {
        rules_decline(rules, slot->header.stream, DECLINE_LINK);
    } else {
        rules->journal.wants_credit = true;
        leave_if_overdue(rules, slot);
    }
    return false;
}

/* Return whether a write can begin now. If not, ask for what it lacks, or let it go. */
static bool clear_write(Rules *rules, Slot *slot)
{
    /* Its header may have come under an earlier grant than the end of its payload. */
    if (!rules->grant.may_write) {
        rules_decline(rules, slot->header.stream, DECLINE_NO_GRANT);
        return false;
    }
    /* The write barrier may have closed while this write waited. */
    if (!rules->clients[slot->header.stream].may_write) {
        rules_decline(rules, slot->header.stream, DECLINE_NEW_WRITER);
        return false;
    }
    if (is_punch(slot) && !blocks_may_be_punched(rules, slot)) {
        leave_in_turn(rules, slot, DECLINE_COMMAND);
        return false;
    }
    if (blocks_are_pinned(rules, slot)) {
        leave_in_turn(rules, slot, DECLINE_PIN);
        return false;
    }
    if (!blocks_seek_intents(rules, slot) || blocks_are_taken(rules, slot))
        return false;
    if (blocks_are_busy(rules, slot)) {
        leave_if_overdue(rules, slot);
        return false;
    }
    return journal_has_space(rules) && seek_credit(rules, slot) && pass_limits(rules, slot);
}

static void begin_write(Rules *rules, Slot *slot)
{
    if (!clear_write(rules, slot))
        return;
    Grant *grant = &rules->grant;
    grant->number++;
    grant->credit.free_bytes -= (int64_t)payload_bytes(&slot->header);
    journal_add_begun(rules, slot);

    bool is_fua = slot->header.flags & REQUEST_FLAG_FUA;
    slot->stage = STAGE_HELD;
    slot->number = grant->number;
    slot->begun_s = rules->now_s;
    slot->syncs_early = is_fua || slot->number == rules->expected_number;
    for (int link = 0; link < LINKS; link++) {
        if (grant->links[link].is_open)
            replicate(rules, slot, link);
    }
}

bool rules_has_receipts(const Rules *rules, const Slot *slot)
{
    for (int index = 0; index < LINKS; index++) {
        const Link *link = &rules->grant.links[index];
        uint64_t seq = slot->seqs[index];
        if (slot->needs_receipt[index] && link->received_seq < seq && link->acked_seq < seq)
            return false;
    }
    return true;
}

/* Start the local write, once the members know of it and the snapshots have its old content. */
static void issue_write(Rules *rules, Slot *slot)
{
    if (!blocks_seek_save(rules, slot) || !rules_has_receipts(rules, slot))
        return;
    if (blocks_are_busy(rules, slot)) {
        leave_if_overdue(rules, slot);
        return;
    }
    if (blocks_are_pinned(rules, slot)) {
        rules_leave(rules, slot, DECLINE_PIN);
        return;
    }
    slot->stage = STAGE_ON_DISK;
    rules->effects->start_transfer(rules, slot);
}

/* Return whether this node and every replica that writes wait for have applied a write. */
static bool is_applied(const Rules *rules, const Slot *slot)
{
    if (slot->stage != STAGE_ENDED)
        return false;
    for (int index = 0; index < LINKS; index++) {
        const Link *link = &rules->grant.links[index];
        if (link->is_awaited && link->acked_seq < slot->seqs[index])
            return false;
    }
    return true;
}

static void advance_write(Rules *rules, Slot *slot)
{
    if (slot->stage == STAGE_HELD)
        issue_write(rules, slot);
    else if (slot->header.flags & REQUEST_FLAG_FUA && is_applied(rules, slot))
        syncs_require(rules, slot);
}

static void begin_request(Rules *rules, Slot *slot)
{
    /* The requests behind a declined one go to Python with it, so that they keep their order. */
    if (rules->declined[slot->header.stream] != DECLINE_NONE)
        return;
    if (slot->odd != DECLINE_NONE)
        leave_in_turn(rules, slot, slot->odd);
    else if (slot->header.kind == KIND_READ)
        begin_read(rules, slot);
    else if (is_clients_change(slot))
        begin_write(rules, slot);
    else
        begin_flush(rules, slot);
}

/* Return whether a write has begun in this run, and so has used this run's credit. */
static bool is_of_this_run(const Rules *rules, const Slot *slot)
{
    return slot->number > rules->grant.number - (uint64_t)rules->journal.begun.count;
}

/* Return whether a write in flight may give credit back. */
static bool expects_refund(const Rules *rules)
{
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (is_of_this_run(rules, slot))
            return true;
    }
    return false;
}

void clients_advance(Rules *rules)
{
    rules->journal.wants_credit = false;
    for (Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (slot->is_leaving)
            continue;
        if (slot->stage == STAGE_WAITING)
            begin_request(rules, slot);
        if (is_clients_change(slot))
            advance_write(rules, slot);
    }
    /* If this run has used the credit up, a new measurement will probably find more. */
    if (rules->journal.wants_credit && rules->journal.begun.count && !expects_refund(rules))
        rules->needs_core = true;
}

static bool is_finished(Rules *rules, const Slot *slot)
{
    if (slot->stage == STAGE_SYNCING)
        return syncs_are_done(rules, slot);
    if (slot->header.kind == KIND_READ)
        return slot->stage == STAGE_ENDED && has_lease(rules);
    if (!is_clients_change(slot) || slot->header.flags & REQUEST_FLAG_FUA)
        return false;
    return is_applied(rules, slot);
}

/* Take back the credit of a write that has left all links. It was spent in this run only if the
 * write began in it. Otherwise the grant's measurement has dealt with it.
 *
 * A send window also grows by what has just been delivered (repl/link/send_window.py).
 */
static void refund_credit(Rules *rules, const Slot *slot)
{
    Grant *grant = &rules->grant;
    if (!is_of_this_run(rules, slot))
        return;
    for (int index = 0; index < LINKS; index++) {
        if (grant->links[index].acked_seq < slot->seqs[index])
            return;
    }
    int64_t length = (int64_t)payload_bytes(&slot->header);
    Credit *credit = &grant->credit;
    int64_t replaced_bytes = length < credit->aging_bytes ? length : credit->aging_bytes;
    int64_t growth_bytes = length - replaced_bytes;
    credit->aging_bytes -= replaced_bytes;
    credit->free_bytes += length + growth_bytes;
}

/* Return whether a read's data may go to the client. If not, let the read go.
 *
 * The reply follows at once, and so finds the data in the processor's cache.
 */
static bool pass_read(Rules *rules, Slot *slot)
{
    if (!digests_pass(rules, slot)) {
        rules_leave(rules, slot, DECLINE_DIGEST);
        return false;
    }
    rules->journal.read_bytes += slot->header.length;
    return true;
}

bool rules_answer(Rules *rules, uint64_t read_bytes_max)
{
    if (rules->failed_slots)
        return false;
    uint64_t read_bytes = 0;
    for (Slot *slot = rules->slots.oldest, *next; slot; slot = next) {
        next = slot->newer;
        if (slot->is_leaving || !is_finished(rules, slot))
            continue;
        if (read_bytes >= read_bytes_max)
            return true;
        if (slot->header.kind == KIND_READ) {
            if (!pass_read(rules, slot))
                continue;
            read_bytes += slot->header.length;
        }
        assert(slot->odd == DECLINE_NONE);
        Timed timed = is_punch(slot) ? TIMED_OTHER : (Timed)slot->header.kind;
        latency_add(&rules->latency, timed, rules->now_s - slot->arrived_s);
        rules->effects->reply(rules, slot);
        refund_credit(rules, slot);
        rules_finish(rules, slot);
    }
    return false;
}

static bool reaches(uint64_t seq, uint64_t wanted_seq)
{
    return wanted_seq && seq >= wanted_seq;
}

void rules_time_peer(Rules *rules)
{
    uint64_t before = rules->timed_seq;
    uint64_t applied = rules->grant.links[0].acked_seq;
    rules->timed_seq = applied;
    if (applied <= before)
        return;
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (!is_begun(slot) || slot->seqs[0] <= before || slot->seqs[0] > applied)
            continue;
        /* As in `ReplicaLatency`, a large write counts once for each of its frames. */
        uint64_t size_bytes = payload_bytes(&slot->header);
        for (uint64_t sent = 0; sent < size_bytes; sent += rules->frame_bytes_max)
            latency_add(&rules->latency, TIMED_PEER, rules->now_s - slot->begun_s);
    }
}

bool rules_on_ack(Rules *rules, int index, uint64_t applied, uint64_t durable, uint64_t received)
{
    Link *link = &rules->grant.links[index];
    bool is_valid = link->acked_seq <= applied && applied <= link->sent_seq &&
                    link->durable_seq <= durable && durable <= applied &&
                    received <= link->sent_seq;
    if (!link->is_open || !is_valid) {
        rules_decline(rules, index, DECLINE_CONTROL_FRAME);
        return false;
    }
    rules->journal.heard_s[index] = rules->now_s;
    link->acked_seq = applied;
    rules_time_peer(rules);
    link->durable_seq = durable;
    if (received > link->received_seq)
        link->received_seq = received;

    /* What the peer has received has left the window, so a new measurement finds more credit. */
    if (rules->journal.wants_credit && !expects_refund(rules))
        rules->needs_core = true;
    if (reaches(applied, link->wake_acked_seq) || reaches(durable, link->wake_durable_seq))
        rules->needs_core = true;
    if (reaches(received, link->wake_received_seq) || reaches(applied, link->wake_received_seq))
        rules->needs_core = true;
    return true;
}
