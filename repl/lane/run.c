/* One run of the lane: rounds of receiving, deciding, starting and replying. */

#include "lane.h"

/* A run ends when it could not watch the event loop for this long. */
static const double HIDDEN_S_MAX = 1e-3;
/* After replies with this much data, the lane looks for new requests. */
enum { ANSWER_BYTES_MAX = 256 << 10 };

static Lane *lane_of(Rules *rules)
{
    return OBJECT_OF(Lane, base.rules, rules);
}

static void send_frame(Rules *rules, int link, const Frame *frame)
{
    frames_send(lane_of(rules)->streams[link], frame);
}

static void start_transfer(Rules *rules, Slot *slot)
{
    ring_add_transfer(&lane_of(rules)->ring, slot);
}

static void start_tables(Rules *rules, Slot *slot)
{
    ring_add_tables(&lane_of(rules)->ring, slot, expected_of(rules, slot));
}

static void start_sync(Rules *rules)
{
    ring_add_sync(&lane_of(rules)->ring);
}

static void reply(Rules *rules, const Slot *slot)
{
    nbd_reply(lane_of(rules)->streams[slot->header.stream], slot);
}

const Effects lane_effects = {send_frame, start_transfer, start_tables, start_sync, reply};

static bool receive(Lane *lane)
{
    bool has_received = false;
    for (int index = 0; index < lane->open_count; index++) {
        Stream *stream = lane->open[index];
        /* Input that Python has passed on may still hold whole requests. */
        bool is_parsed = stream->end - stream->start < stream_header_bytes(stream);
        if (stream->is_readable && is_parsed && !(stream->filling && stream->end > stream->start)) {
            stream_receive(stream);
            has_received = true;
        }
    }
    return has_received;
}

/* Tell the rules of each write that one operation has carried. */
static void end_transfer(Rules *rules, Slot *first, int32_t result)
{
    int64_t length = 0;
    for (const Slot *slot = first; slot; slot = slot->merged)
        length += (int64_t)slot->header.length;
    for (Slot *slot = first, *next; slot; slot = next) {
        next = slot->merged;
        /* After a short count, each of them counts as not begun, and Python repeats it. */
        int32_t own_result = result == length ? (int32_t)slot->header.length : Py_MIN(result, 0);
        rules_transfer_ended(rules, slot, own_result);
    }
}

/* Take the verdict of a call of Python. Return -1 with an exception set if the call itself fails. */
static int passes(PyObject *verdict)
{
    int has_passed = verdict ? verdict == Py_True : -1;
    Py_XDECREF(verdict);
    return has_passed;
}

static bool end_reads(Lane *lane, Slot **reads, int count)
{
    int are_sound = 1;
    if (!checks_pass(&lane->checks, false))
        are_sound = passes(PyObject_CallNoArgs(lane->judge_reads));
    for (int index = 0; index < count; index++) {
        /* Python reads again, and meets the same failed check. */
        int32_t result = are_sound == 1 ? reads[index]->result : 0;
        end_transfer(&lane->base.rules, reads[index], result);
    }
    return are_sound >= 0;
}

static bool end_sync(Lane *lane, int32_t result)
{
    int is_sound = 1;
    if (result != 0 || !checks_pass(&lane->checks, true))
        is_sound = passes(PyObject_CallFunction(lane->judge_sync, "i", result));
    rules_sync_ended(&lane->base.rules, is_sound == 1);
    return is_sound >= 0;
}

static bool reap(Lane *lane)
{
    Slot *reads[SLOTS];
    int read_count = 0;
    while (ring_has_result(&lane->ring)) {
        Ended ended = ring_take_result(&lane->ring);
        Slot *slot = ended.slot;
        if (!slot) {
            if (!end_sync(lane, ended.result))
                return false;
        } else if (ended.is_of_tables) {
            rules_tables_ended(&lane->base.rules, slot, ended.result);
        } else if (is_change(slot)) {
            end_transfer(&lane->base.rules, slot, ended.result);
        } else {
            slot->result = ended.result;
            reads[read_count++] = slot;
        }
    }
    return !read_count || end_reads(lane, reads, read_count);
}

/* Move an open stream to an earlier place. The others keep their order. */
static void move_ahead(Lane *lane, int from, int to)
{
    Stream *stream = lane->open[from];
    for (int index = from; index > to; index--)
        lane->open[index] = lane->open[index - 1];
    lane->open[to] = stream;
}

/* Parse the input of all streams. Those that have got no slot come first in the next round, so
 * that a client with a deep queue cannot take every slot that becomes free.
 */
static void parse(Lane *lane)
{
    Rules *rules = &lane->base.rules;
    int passed_over = 0;
    for (int index = 0; index < lane->open_count; index++) {
        Stream *stream = lane->open[index];
        if (!stream->may_receive)
            continue;
        int used_before = rules->slots.used;
        if (stream->speaks == SPEAKS_FRAMES)
            frames_parse(rules, stream);
        else
            nbd_parse(rules, stream);
        if (stream->is_starved && rules->slots.used == used_before)
            move_ahead(lane, index, passed_over++);
    }
}

/* Send the output of all streams, and note those that need Python now. */
static void flush(Lane *lane)
{
    Rules *rules = &lane->base.rules;
    for (int index = 0; index < lane->open_count; index++) {
        Stream *stream = lane->open[index];
        stream_flush(stream);
        if (stream->has_ended)
            rules_decline(rules, stream->index, DECLINE_END);
        if (stream->unsent || stream->unsent_ciphertext)
            rules->needs_core = true;
    }
}

/* Give the kernel the new disk operations. Return false with an exception set if that fails. */
static bool submit(Lane *lane)
{
    if (ring_submit(&lane->ring))
        return true;
    PyErr_SetFromErrno(PyExc_OSError);
    return false;
}

/* Start what has been received. Return false with an exception set if that fails. */
static bool begin_requests(Lane *lane)
{
    Rules *rules = &lane->base.rules;
    bool had_sync = rules->owns_sync;
    parse(lane);
    rules_advance(rules);
    /* A commit waits longer for a secondary's sync than for the ACK of the write before it. The
     * kernel's thread for that sync often needs this CPU.
     */
    if (rules->owns_sync && !had_sync && rules->grant.inbound.is_open) {
        if (!submit(lane))
            return false;
        poller_give_way(lane);
    }
    flush(lane);
    return submit(lane);
}

/* Reply to all that is finished. Return false with an exception set if that fails.
 *
 * Large replies take milliseconds to send. The requests that arrive meanwhile begin between them.
 * Otherwise they would reach the disk together, and the lane would be idle until they have ended.
 */
static bool answer(Lane *lane)
{
    Rules *rules = &lane->base.rules;
    while (rules_tick(rules, clock_now_s())) {
        bool has_more = rules_answer(rules, ANSWER_BYTES_MAX);
        flush(lane);
        if (!has_more)
            break;
        if (rules->needs_core)
            continue;
        poller_wait(lane, 0);
        if (receive(lane) && rules_tick(rules, clock_now_s()) && !begin_requests(lane))
            return false;
    }
    return true;
}

/* Run one round. Return false with an exception set if it fails. */
static bool run_round(Lane *lane)
{
    Rules *rules = &lane->base.rules;
    bool has_work = ring_has_result(&lane->ring);
    bool has_received = receive(lane);

    /* What was received counts only if the clock shows no pause after that. */
    bool is_awake = rules_tick(rules, clock_now_s());
    if (!reap(lane))
        return false;
    if (!is_awake)
        return true;
    if (!begin_requests(lane))
        return false;
    if (has_received || has_work)
        poller_note_round(lane, has_received);
    return answer(lane);
}

static bool has_loop_news(const Lane *lane)
{
    return *(const uint8_t *)lane->loop_news.buf != 0;
}

/* Return whether a commit or a save may have ended. A busy lane would not see that in its poll. */
static bool take_thread_news(Lane *lane)
{
    uint8_t *flag = (uint8_t *)lane->loop_news.buf + 1;
    bool has_news = *flag != 0;
    *flag = 0;
    return has_news;
}

/* Let Python begin and end routine commits and saves. Return whether the run may go on, or -1. */
static int offer_preparations(Lane *lane)
{
    return passes(journal_offer_preparations(&lane->base, lane->prepare));
}

bool lane_run(Lane *lane, double duration_s)
{
    Rules *rules = &lane->base.rules;
    double until_s = rules->now_s + duration_s;
    double watched_s = rules->now_s;
    poller_wait(lane, 0);
    for (;;) {
        int carried = rules->journal.carried;
        if (!run_round(lane))
            return false;
        /* Even in the last round, because what the catch-up is asked for takes far longer. */
        bool has_asked = rules->journal.unmarked.count || rules->journal.unsaved.count;
        int is_served = has_asked && !rules->needs_core ? offer_preparations(lane) : 1;
        if (is_served != 1)
            return is_served == 0;
        if (rules->needs_core || rules->now_s >= until_s || has_loop_news(lane))
            return true;
        if (!poller_is_loop_hidden(lane))
            watched_s = rules->now_s;
        if (rules->now_s - watched_s >= HIDDEN_S_MAX)
            return true;
        /* A request may have waited for the slot or the blocks of one that has just ended. */
        bool has_ended_some = rules->journal.carried != carried;
        bool may_go_on = has_asked || (has_ended_some && rules_has_waiting(rules));
        for (int index = 0; index < lane->open_count; index++)
            may_go_on |= has_ended_some && lane->open[index]->is_starved;
        if (!take_thread_news(lane) && (poller_wait(lane, may_go_on ? 0 : until_s) || may_go_on))
            continue;
        /* If the event loop has work, that may be only the end of a commit or a save. */
        is_served = offer_preparations(lane);
        if (is_served != 1)
            return is_served == 0;
        poller_wait(lane, 0);
    }
}
