/* The durations that the lane has measured since Python last took them. They decide nothing. */

#ifndef LANE_LATENCY_H
#define LANE_LATENCY_H

#include <stdint.h>

/* The first three are in the order of `Kind`. */
typedef enum {
    TIMED_READ,
    TIMED_WRITE,
    TIMED_FLUSH,
    TIMED_OTHER,
    TIMED_PEER,
    TIMED_SYNC,
    TIMED_KINDS,
} Timed;

enum { BUCKETS_MAX = 32 };

typedef struct {
    /* The upper bounds of all buckets but the last. */
    double bounds_s[BUCKETS_MAX - 1];
    int bounds;
    uint32_t counts[TIMED_KINDS][BUCKETS_MAX];
    double sums_s[TIMED_KINDS][BUCKETS_MAX];
} Latency;

static inline void latency_add(Latency *latency, Timed timed, double duration_s)
{
    int bucket = 0;
    while (bucket < latency->bounds && duration_s > latency->bounds_s[bucket])
        bucket++;
    latency->counts[timed][bucket]++;
    latency->sums_s[timed][bucket] += duration_s;
}

#endif
