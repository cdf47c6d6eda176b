/* The reads of a save, all at once and without the GIL. The snapshots' thread makes them. */

#ifndef LANE_READER_H
#define LANE_READER_H

#include "lane.h"

enum {
    /* The reads that run together have at most this much data. */
    READER_BYTES = 256 << 10,
    READS_MAX = READER_BYTES / BLOCK_BYTES,
};

typedef struct {
    PyObject_HEAD
    Ring ring;
    uint8_t *buffer;
    /* The kernel reports a writeback error only once, so a doubt holds for all later saves. */
    bool has_doubt;
} Reader;

typedef struct {
    Span span;
    /* The data, if it was read whole and has passed the backing's checks. Otherwise NULL. */
    const uint8_t *data;
} Read;

/* Read spans of whole blocks that fit the buffer together. Their data lasts until the next call. */
void reader_read(Reader *reader, Checks *checks, Read *reads, int count);

#endif
