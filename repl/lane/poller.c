/* Waiting for the sockets and the ring, without the GIL, and with busy polling when that pays.
 *
 * The event loop's epoll descriptor is polled too, and none of its events is consumed. It also
 * watches the lane's own descriptors. So the loop has work if it is ready and they are not.
 */

#include "lane.h"

#include <poll.h>
#include <sched.h>
#include <time.h>

/* As in busy_poll.py, which gives the reasons. */
static const double WINDOW_S = 300e-6;
static const double CROWDED_S = 1e-3;
static const double REST_S_MIN = 0.1;
static const double REST_S_MAX = 2.0;
/* A save takes a read and a sync. Over that time, too, a sleep would cost more than it saves. */
static const double SAVE_WINDOW_S = 1e-3;
/* Polling goes on while others take at most this share of the time, or this much beyond it. */
static const double TOLERATED_SHARE = 0.2;
static const double LOST_S_MAX = 9e-3;
enum {
    REQUESTS_MAX = 4,
    BYTES_MAX = 32 << 10,
    STREAK_ROUNDS = 8,
    LATE_ROUNDS = 2,
};
/* The longest wait while the event loop cannot be watched, or a submission must be repeated. */
enum { SHORT_WAIT_MS = 1 };
/* The loop's descriptor comes first, so that what has made it ready is seen in the same call. */
enum { LOOP, RING, FIRST_STREAM };

typedef struct {
    struct pollfd each[FIRST_STREAM + STREAMS];
    nfds_t count;
    bool is_short;
} Polled;

double clock_now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_BOOTTIME, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

static bool is_load_small(const Slots *slots)
{
    if (slots->used > REQUESTS_MAX)
        return false;
    uint64_t size_bytes = 0;
    for (const Slot *slot = slots->oldest; slot; slot = slot->newer)
        size_bytes += slot->header.length;
    return size_bytes <= BYTES_MAX;
}

void poller_note_round(Lane *lane, bool has_received)
{
    Spin *spin = &lane->spin;
    double now_s = lane->base.rules.now_s;
    if (!is_load_small(&lane->base.rules.slots))
        spin->streak = 0;
    else if (has_received && now_s <= spin->until_s)
        spin->streak = Py_MIN(spin->streak + 1, 2 * STREAK_ROUNDS);
    else if (has_received)
        spin->streak = Py_MAX(spin->streak - LATE_ROUNDS, 0);
    double window_s = lane->base.rules.journal.unsaved.count ? SAVE_WINDOW_S : WINDOW_S;
    spin->until_s = Py_MAX(spin->until_s, now_s + window_s);
}

static bool may_spin(const Spin *spin, double now_s)
{
    return spin->is_allowed && spin->streak >= STREAK_ROUNDS && now_s >= spin->rest_until_s &&
           now_s < spin->until_s;
}

/* Record a long yield. Stop polling for a while if there have been several in a short time.
 *
 * A single one says little: the daemon's own processes need a millisecond now and then.
 */
static void note_crowded(Spin *spin, double now_s, double yielded_s)
{
    double forgiven_s = (now_s - spin->counted_s) * TOLERATED_SHARE;
    spin->lost_s = Py_MAX(spin->lost_s - forgiven_s, 0) + Py_MIN(yielded_s, LOST_S_MAX / 3);
    spin->counted_s = now_s;
    if (spin->lost_s < LOST_S_MAX)
        return;
    bool is_again = now_s - spin->rest_until_s < spin->rest_s;
    spin->rest_s = Py_MIN(is_again ? 4 * spin->rest_s : REST_S_MIN, REST_S_MAX);
    spin->rest_until_s = now_s + spin->rest_s;
    spin->lost_s = 0;
}

/* Let others have the CPU, and return the time. */
static double give_way(Spin *spin, double before_s)
{
    sched_yield();
    double now_s = clock_now_s();
    spin->spun_s += now_s - before_s;
    if (now_s - before_s > CROWDED_S)
        note_crowded(spin, now_s, now_s - before_s);
    return now_s;
}

void poller_give_way(Lane *lane)
{
    double now_s = clock_now_s();
    if (may_spin(&lane->spin, now_s))
        give_way(&lane->spin, now_s);
}

bool poller_is_loop_hidden(const Lane *lane)
{
    for (int index = 0; index < lane->open_count; index++) {
        const Stream *stream = lane->open[index];
        if (stream->may_receive && stream->is_starved && !stream->is_muted)
            return true;
    }
    return false;
}

static void list_descriptors(const Lane *lane, Polled *polled)
{
    polled->each[LOOP] = (struct pollfd){.fd = lane->loop_fd, .events = POLLIN};
    polled->each[RING] = (struct pollfd){.fd = lane->ring.fd, .events = POLLIN};
    polled->count = FIRST_STREAM;
    polled->is_short = lane->ring.unsubmitted > 0;
    for (int index = 0; index < lane->open_count; index++) {
        const Stream *stream = lane->open[index];
        int fd = stream->may_receive && !stream->is_starved ? stream->fd : -1;
        polled->each[polled->count++] = (struct pollfd){.fd = fd, .events = POLLIN};
    }
    if (poller_is_loop_hidden(lane)) {
        polled->each[LOOP].fd = -1;
        polled->is_short = true;
    }
}

static bool poll_once(const Lane *lane, Polled *polled, int timeout_ms)
{
    return poll(polled->each, polled->count, timeout_ms) > 0 || ring_has_result(&lane->ring);
}

static void poll_until(Lane *lane, Polled *polled, double until_s)
{
    double now_s = lane->base.rules.now_s;
    while (now_s < until_s && may_spin(&lane->spin, now_s)) {
        if (poll_once(lane, polled, 0))
            return;
        now_s = give_way(&lane->spin, now_s);
    }
    int timeout_ms = now_s < until_s ? (int)((until_s - now_s) * 1000) + 1 : 0;
    poll_once(lane, polled, polled->is_short ? Py_MIN(timeout_ms, SHORT_WAIT_MS) : timeout_ms);
}

static bool has_hidden_input(const Stream *stream)
{
    return stream->may_receive && !stream->is_starved && stream->tls.may_have_more;
}

bool poller_wait(Lane *lane, double until_s)
{
    Polled polled;
    list_descriptors(lane, &polled);
    for (int index = 0; index < lane->open_count; index++) {
        if (has_hidden_input(lane->open[index]))
            until_s = 0;
    }
    Py_BEGIN_ALLOW_THREADS
    poll_until(lane, &polled, until_s);
    Py_END_ALLOW_THREADS

    bool has_own_work = ring_has_result(&lane->ring) || polled.each[RING].revents;
    for (int index = 0; index < lane->open_count; index++) {
        Stream *stream = lane->open[index];
        stream->is_readable = polled.each[FIRST_STREAM + index].revents || has_hidden_input(stream);
        has_own_work |= stream->is_readable;
    }
    return has_own_work || !polled.each[LOOP].revents;
}
