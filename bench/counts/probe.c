/* Preloaded into the driver under callgrind. It counts only inside turns, and stops the clocks. */

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
#include <valgrind/callgrind.h>

/* Weak, because the programs that start Python under valgrind load this library too. */
extern void *PyObject_CallNoArgs(void *callable) __attribute__((weak));

static __thread int is_counting;
static long clock_readings;

/* Callgrind slows a turn down fifty times, which must not look like a process pause. */
int clock_gettime(clockid_t clock, struct timespec *time)
{
    clock_readings += is_counting;
    if (!is_counting && clock != CLOCK_BOOTTIME)
        return syscall(SYS_clock_gettime, clock, time);
    *time = (struct timespec){.tv_sec = clock == CLOCK_REALTIME ? 1800000000 : 1000};
    return 0;
}

void probe_start(void)
{
    CALLGRIND_START_INSTRUMENTATION;
}

/* In valgrind's log of system calls, getppid begins and ends a turn, and getsid ends a row. */
void *probe_turn(void *callback)
{
    getppid();
    is_counting = 1;
    CALLGRIND_TOGGLE_COLLECT;
    void *result = PyObject_CallNoArgs(callback);
    CALLGRIND_TOGGLE_COLLECT;
    is_counting = 0;
    getppid();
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
