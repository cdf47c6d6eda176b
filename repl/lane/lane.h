/* The rules together with real sockets, a ring and the clock. */

#ifndef LANE_LANE_H
#define LANE_LANE_H

/* It includes Python.h, which must precede the system's headers. */
#include "stream.h"

#include "ring.h"

/* The state of busy polling. repl/node/worker/datapath/busy_poll.py explains the policy. */
typedef struct {
    bool is_allowed;
    int streak;
    /* Polling goes on until the first time, and does not begin again before the second. */
    double until_s;
    double rest_until_s;
    double rest_s;
    /* The time that was lately lost to other processes, and when that was last counted. */
    double lost_s;
    double counted_s;
    /* The time spent on it since the start of the run. */
    double spun_s;
} Spin;

enum { MARKER_BYTES_MAX = 32 };

/* The fields of a `QuickChecks`. */
typedef struct {
    int writeback_fd;
    int is_device;
    long long size_bytes;
    int memory_fd;
    long long marker_address;
    uint8_t marker[MARKER_BYTES_MAX];
    size_t marker_bytes;
    bool has_doubt;
} Checks;

typedef struct {
    RulesObject base;
    Ring ring;
    Stream *streams[STREAMS];
    /* The streams that are open, without gaps. */
    Stream *open[STREAMS];
    int open_count;
    Spin spin;

    /* The event loop's epoll descriptor, and flags for its new work and for a thread's result. */
    int loop_fd;
    Py_buffer loop_news;
    /* The backing's checks after a batch of reads and after a sync, and their quick form. */
    Checks checks;
    PyObject *judge_reads;
    PyObject *judge_sync;
    /* Begins and ends the commits of intents and the saves that need no turn of the core. */
    PyObject *prepare;
} Lane;

/* Return false with an exception set if the fields do not fit. */
bool checks_take(Checks *checks, PyObject *fields);
/* Return whether the backing has surely lost no write, and was not cut short. */
bool checks_pass(Checks *checks, bool with_size);

/* Return the clock of repl/node/clock.py. */
double clock_now_s(void);

/* Wait until a stream or the ring is ready, or until `until_s`. Set `is_readable` of the streams.
 * Return false if only the event loop has something to do.
 */
bool poller_wait(Lane *lane, double until_s);
/* Return whether input that waits for a slot keeps the event loop's descriptor ready. */
bool poller_is_loop_hidden(const Lane *lane);
/* Record that a round has received requests or frames, or only results of the disk. */
void poller_note_round(Lane *lane, bool has_received);
/* Let other threads have the CPU once, if the lane is busy polling. */
void poller_give_way(Lane *lane);

/* Carry requests until the core or the event loop is needed, at most for `duration_s`.
 * Return false with an exception set if the ring fails.
 */
bool lane_run(Lane *lane, double duration_s);
extern const Effects lane_effects;

#endif
