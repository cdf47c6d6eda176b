/* io_uring by its system calls, as nbdserver/disk/ring.py uses it. It decides nothing. */

#define _GNU_SOURCE
#include "ring.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum {
    /* A power of two above two operations for each slot, so that the ring is never full. */
    ENTRIES = 512,
    /* In the tag of a slot's operation, which is otherwise the slot's address. */
    TAG_TABLES = 1,
    /* Since Linux 5.19: post completions at the next system call, without an interrupt. */
    SETUP_COOPERATIVE = 1 << 8,
    /* The pause after a passing shortage. */
    RETRY_US = 1000,
};

static int set_up(struct io_uring_params *params)
{
    *params = (struct io_uring_params){.flags = SETUP_COOPERATIVE};
    int fd = (int)syscall(SYS_io_uring_setup, ENTRIES, params);
    if (fd >= 0 || errno != EINVAL)
        return fd;
    *params = (struct io_uring_params){0};
    return (int)syscall(SYS_io_uring_setup, ENTRIES, params);
}

static void *map(const Ring *ring, size_t size, off_t offset)
{
    void *memory = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, ring->fd, offset);
    if (memory == MAP_FAILED)
        return NULL;
    return memory;
}

static void *in_queues(const Ring *ring, uint32_t offset)
{
    return (uint8_t *)ring->queues + offset;
}

bool ring_open(Ring *ring, int file_fd, bool uses_threads)
{
    struct io_uring_params params;
    *ring = (Ring){.fd = set_up(&params), .file_fd = file_fd, .uses_threads = uses_threads};
    ring->tables_fd = -1;
    if (ring->fd < 0)
        return false;

    /* Python's ring has shown that this kernel has both queues in one mapping. */
    size_t array_end = params.sq_off.array + ENTRIES * sizeof(uint32_t);
    size_t completions_end = params.cq_off.cqes + params.cq_entries * sizeof *ring->completions;
    ring->queues_bytes = array_end > completions_end ? array_end : completions_end;
    ring->queues = map(ring, ring->queues_bytes, IORING_OFF_SQ_RING);
    if (ring->queues)
        ring->entries = map(ring, ENTRIES * sizeof *ring->entries, IORING_OFF_SQES);
    if (!ring->entries)
        return false;

    ring->shared_tail = in_queues(ring, params.sq_off.tail);
    ring->completion_head = in_queues(ring, params.cq_off.head);
    ring->completion_tail = in_queues(ring, params.cq_off.tail);
    ring->completions = in_queues(ring, params.cq_off.cqes);
    ring->completion_mask = params.cq_entries - 1;
    uint32_t *array = in_queues(ring, params.sq_off.array);
    for (uint32_t index = 0; index < ENTRIES; index++)
        array[index] = index;
    return true;
}

void ring_close(Ring *ring)
{
    if (ring->entries)
        munmap(ring->entries, ENTRIES * sizeof *ring->entries);
    if (ring->queues)
        munmap(ring->queues, ring->queues_bytes);
    if (ring->fd >= 0)
        close(ring->fd);
    *ring = (Ring){.fd = -1};
}

static struct io_uring_sqe *add_entry(Ring *ring, uint8_t opcode, uint64_t tag)
{
    assert(ring->in_flight < ENTRIES);
    struct io_uring_sqe *entry = &ring->entries[ring->tail++ % ENTRIES];
    memset(entry, 0, sizeof *entry);
    entry->opcode = opcode;
    entry->flags = ring->uses_threads ? IOSQE_ASYNC : 0;
    entry->fd = ring->file_fd;
    entry->user_data = tag;
    ring->unsubmitted++;
    ring->in_flight++;
    ring->run_end = NULL;
    return entry;
}

static void add_vector(Ring *ring, const Slot *slot)
{
    assert(ring->vectors_used < SLOTS);
    ring->vectors[ring->vectors_used++] = (struct iovec){slot->data, slot->header.length};
}

static bool continues_run(const Ring *ring, const Slot *slot)
{
    const Slot *last = ring->run_end;
    if (!last || !is_change(slot) || ring->vectors_used + 2 > SLOTS)
        return false;
    bool is_adjacent = last->header.offset + last->header.length == slot->header.offset;
    return is_adjacent && ring->run_bytes + slot->header.length <= TRANSFER_BYTES_MAX;
}

/* Add a write to the newest entry, so that the disk gets adjacent writes as one. */
static void extend_run(Ring *ring, Slot *slot)
{
    struct io_uring_sqe *entry = &ring->entries[(ring->tail - 1) % ENTRIES];
    if (entry->opcode == IORING_OP_WRITE) {
        entry->opcode = IORING_OP_WRITEV;
        entry->addr = (uintptr_t)&ring->vectors[ring->vectors_used];
        entry->len = 1;
        add_vector(ring, ring->run_end);
    }
    add_vector(ring, slot);
    entry->len++;
    ring->run_end->merged = slot;
    ring->run_end = slot;
    ring->run_bytes += slot->header.length;
}

static void add_punch(Ring *ring, const Slot *slot)
{
    struct io_uring_sqe *entry = add_entry(ring, IORING_OP_FALLOCATE, (uintptr_t)slot);
    entry->off = slot->header.offset;
    entry->addr = slot->header.length;
    entry->len = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE;
}

void ring_add_transfer(Ring *ring, Slot *slot)
{
    assert(slot->odd == DECLINE_NONE && slot->stage == STAGE_ON_DISK);
    if (is_punch(slot)) {
        add_punch(ring, slot);
        return;
    }
    if (continues_run(ring, slot)) {
        extend_run(ring, slot);
        return;
    }
    uint8_t opcode = is_change(slot) ? IORING_OP_WRITE : IORING_OP_READ;
    struct io_uring_sqe *entry = add_entry(ring, opcode, (uintptr_t)slot);
    entry->addr = (uintptr_t)slot->data;
    entry->len = (uint32_t)slot->header.length;
    entry->off = slot->header.offset;
    if (is_change(slot)) {
        ring->run_end = slot;
        ring->run_bytes = slot->header.length;
    }
}

void ring_add_tables(Ring *ring, Slot *slot, Expected *expected)
{
    struct io_uring_sqe *entry = add_entry(ring, IORING_OP_READ, (uintptr_t)slot | TAG_TABLES);
    entry->flags = ring->tables_use_threads ? IOSQE_ASYNC : 0;
    entry->fd = ring->tables_fd;
    entry->addr = (uintptr_t)expected->raw;
    entry->len = (uint32_t)tables_bytes(expected);
    entry->off = tables_offset(expected);
}

void ring_add_sync(Ring *ring)
{
    add_entry(ring, IORING_OP_FSYNC, 0)->fsync_flags = IORING_FSYNC_DATASYNC;
}

void ring_add_read(Ring *ring, uint8_t *data, uint32_t length, uint64_t offset, uint64_t tag)
{
    struct io_uring_sqe *entry = add_entry(ring, IORING_OP_READ, tag);
    entry->addr = (uintptr_t)data;
    entry->len = length;
    entry->off = offset;
}

static bool may_pass(int error)
{
    return error == EAGAIN || error == EBUSY || error == EINTR || error == ENOMEM;
}

bool ring_submit(Ring *ring)
{
    ring->run_end = NULL;
    while (ring->unsubmitted) {
        __atomic_store_n(ring->shared_tail, ring->tail, __ATOMIC_RELEASE);
        long taken = syscall(SYS_io_uring_enter, ring->fd, ring->unsubmitted, 0, 0, NULL, 0);
        if (taken < 0)
            return may_pass(errno);
        if (taken == 0)
            return true;
        ring->unsubmitted -= (unsigned)taken;
    }
    ring->vectors_used = 0;
    return true;
}

bool ring_await_all(Ring *ring)
{
    __atomic_store_n(ring->shared_tail, ring->tail, __ATOMIC_RELEASE);
    long taken = syscall(SYS_io_uring_enter, ring->fd, ring->unsubmitted, ring->in_flight,
                         IORING_ENTER_GETEVENTS, NULL, 0);
    if (taken < 0 && !may_pass(errno))
        return false;
    if (taken > 0)
        ring->unsubmitted -= (unsigned)taken;
    if (ring->unsubmitted)
        usleep(RETRY_US);
    return true;
}

bool ring_has_result(const Ring *ring)
{
    return *ring->completion_head != __atomic_load_n(ring->completion_tail, __ATOMIC_ACQUIRE);
}

int32_t ring_take_tagged(Ring *ring, uint64_t *tag)
{
    uint32_t head = *ring->completion_head;
    const struct io_uring_cqe *completion = &ring->completions[head & ring->completion_mask];
    int32_t result = completion->res;
    *tag = completion->user_data;
    __atomic_store_n(ring->completion_head, head + 1, __ATOMIC_RELEASE);
    ring->in_flight--;
    return result;
}

Ended ring_take_result(Ring *ring)
{
    uint64_t tag;
    int32_t result = ring_take_tagged(ring, &tag);
    Slot *slot = (Slot *)(uintptr_t)(tag & ~(uint64_t)TAG_TABLES);
    bool has_punched = slot && is_punch(slot) && result == 0;
    return (Ended){
        .slot = slot,
        .is_of_tables = tag & TAG_TABLES,
        .result = has_punched ? (int32_t)slot->header.length : result,
    };
}
