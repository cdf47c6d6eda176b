/* Preloaded into the driver under callgrind. It counts only inside turns, and stops the clocks.
 *
 * The lane does not return to the event loop between requests, but waits in poll. So the driver
 * runs the client and the other node from inside that call, where nothing is counted.
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/io_uring.h>
#include <poll.h>
#include <stdarg.h>
#include <stdbool.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

enum { SYSCALL_ARGUMENTS = 6 };
/* The arguments of io_uring_enter. */
enum { TO_SUBMIT = 1, MIN_COMPLETE = 2, FLAGS = 3 };

/* Weak, because the programs that start Python under valgrind load this library too. */
extern void *PyObject_CallNoArgs(void *callable) __attribute__((weak));

static __thread bool is_counting;
static long clock_readings;
/* During a visit of the lane: a function that lets the rest of the driver take one step. */
static void (*step_others)(void);

/* In valgrind's log of system calls, getppid begins and ends a count, and getsid ends a row. */
static void begin_counting(void)
{
    getppid();
    is_counting = true;
    CALLGRIND_TOGGLE_COLLECT;
}

static void end_counting(void)
{
    CALLGRIND_TOGGLE_COLLECT;
    is_counting = false;
    getppid();
}

/* In a visit, a submission waits for all its results. So each run reaps them in the same round. */
long syscall(long number, ...)
{
    static long (*real)(long, ...);
    if (!real)
        real = (long (*)(long, ...))dlsym(RTLD_NEXT, "syscall");
    long each[SYSCALL_ARGUMENTS];
    va_list arguments;
    va_start(arguments, number);
    for (int index = 0; index < SYSCALL_ARGUMENTS; index++)
        each[index] = va_arg(arguments, long);
    va_end(arguments);
    if (is_counting && step_others && number == SYS_io_uring_enter) {
        each[MIN_COMPLETE] = each[TO_SUBMIT];
        each[FLAGS] = IORING_ENTER_GETEVENTS;
    }
    return real(number, each[0], each[1], each[2], each[3], each[4], each[5]);
}

/* Callgrind slows a turn down fifty times, which must not look like a process pause. */
int clock_gettime(clockid_t clock, struct timespec *time)
{
    clock_readings += is_counting;
    if (!is_counting && clock != CLOCK_BOOTTIME)
        return (int)syscall(SYS_clock_gettime, clock, time);
    *time = (struct timespec){.tv_sec = clock == CLOCK_REALTIME ? 1800000000 : 1000};
    return 0;
}

static int real_poll(struct pollfd *polled, nfds_t count, int timeout_ms)
{
    struct timespec timeout = {timeout_ms / 1000, timeout_ms % 1000 * 1000000L};
    return ppoll(polled, count, timeout_ms < 0 ? NULL : &timeout, NULL);
}

/* Where the lane would wait, the others take steps until it has something to do. */
int poll(struct pollfd *polled, nfds_t count, int timeout_ms)
{
    if (is_counting && step_others && timeout_ms) {
        end_counting();
        while (!real_poll(polled, count, 0))
            step_others();
        begin_counting();
    }
    return real_poll(polled, count, timeout_ms);
}

/* This is `poll` in code that was compiled with _FORTIFY_SOURCE. */
int __poll_chk(struct pollfd *polled, nfds_t count, int timeout_ms, size_t size)
{
    (void)size;
    return poll(polled, count, timeout_ms);
}

void probe_start(void)
{
    CALLGRIND_START_INSTRUMENTATION;
}

/* Call a callback of the event loop, and count it. */
void *probe_turn(void *callback)
{
    begin_counting();
    void *result = PyObject_CallNoArgs(callback);
    end_counting();
    return result;
}

/* Call a visit of the lane, and count it. `step` is called without the GIL. */
void *probe_visit(void *callback, void (*step)(void))
{
    step_others = step;
    void *result = probe_turn(callback);
    step_others = NULL;
    return result;
}

/* Write the counts since the last call into a file. Return the number of clock readings. */
long probe_dump(const char *name)
{
    long count = clock_readings;
    clock_readings = 0;
    CALLGRIND_DUMP_STATS_AT(name);
    getsid(0);
    return count;
}
