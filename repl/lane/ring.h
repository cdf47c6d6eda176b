/* The lane's own io_uring, on the descriptor that holds the backing's lock. */

#ifndef LANE_RING_H
#define LANE_RING_H

#include "slots.h"
#include "tables.h"

#include <linux/io_uring.h>
#include <sys/uio.h>

typedef struct {
    int fd;
    int file_fd;
    /* Whether the kernel hands each operation to a thread without trying it first. */
    bool uses_threads;
    /* The same two for the digest file. */
    int tables_fd;
    bool tables_use_threads;

    void *queues;
    size_t queues_bytes;
    struct io_uring_sqe *entries;
    struct io_uring_cqe *completions;
    uint32_t *shared_tail;
    uint32_t *completion_head;
    uint32_t *completion_tail;
    uint32_t completion_mask;
    uint32_t tail;

    /* The entries that the kernel has not taken yet, and those that have not ended. */
    unsigned unsubmitted;
    unsigned in_flight;
    /* The last of the adjacent writes that the newest entry carries, or NULL. */
    Slot *run_end;
    size_t run_bytes;
    /* The buffers of such runs. The kernel copies them when it takes an entry. */
    struct iovec vectors[SLOTS];
    int vectors_used;
} Ring;

/* The result of an operation: a byte count or a negative errno. For a punched hole, its length. */
typedef struct {
    /* The first of the operation's slots, or NULL for a sync. */
    Slot *slot;
    /* It has read that slot's tables, and not its data. */
    bool is_of_tables;
    int32_t result;
} Ended;

/* These two return false and set errno on failure. */
bool ring_open(Ring *ring, int file_fd, bool uses_threads);
/* Start the prepared operations. After a passing shortage, some are left in `unsubmitted`. */
bool ring_submit(Ring *ring);
/* No operation may be in flight. */
void ring_close(Ring *ring);

void ring_add_transfer(Ring *ring, Slot *slot);
void ring_add_tables(Ring *ring, Slot *slot, Expected *expected);
void ring_add_sync(Ring *ring);
bool ring_has_result(const Ring *ring);
Ended ring_take_result(Ring *ring);

/* For a thread that may block, and whose reads have numbers in place of slots. */

void ring_add_read(Ring *ring, uint8_t *data, uint32_t length, uint64_t offset, uint64_t tag);
/* Start the operations, and wait for them. This may return early. False means a lasting failure. */
bool ring_await_all(Ring *ring);
int32_t ring_take_tagged(Ring *ring, uint64_t *tag);

#endif
