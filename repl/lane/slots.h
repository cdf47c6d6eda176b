/* The requests and frames that are in the lane, and the memory for their data. */

#ifndef LANE_SLOTS_H
#define LANE_SLOTS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    /* A stream is one socket. The first two go to the peer and to the guest. */
    LINKS = 2,
    CLIENTS = 32,
    STREAMS = LINKS + CLIENTS,
    SLOTS = 208,
    SIZE_CLASSES = 3,
    TRANSFER_BYTES_MAX = 1 << 20,
};

typedef enum { KIND_READ, KIND_WRITE, KIND_FLUSH, KIND_WRITE_FRAME, KIND_SYNC_FRAME } Kind;

typedef enum {
    /* Its payload is still arriving. */
    STAGE_FILLING,
    /* It has had no effect yet, so it is like a request that is still in the socket. */
    STAGE_WAITING,
    /* A write was sent to the peers, and its local write must still wait. */
    STAGE_HELD,
    STAGE_ON_DISK,
    /* The local disk has done it. */
    STAGE_ENDED,
    /* A flush or a FUA write waits until all replicas have synced. */
    STAGE_SYNCING,
    /* The local disk has returned an error or a short count. */
    STAGE_FAILED,
    /* Python has taken the request over, and waits for the disk's result. */
    STAGE_RECALLED,
    /* The same, and that result is here. */
    STAGE_RETURNED,
    /* Nobody waits for this read any more, but the kernel still has its memory. */
    STAGE_DROPPED,
} Stage;

/* What a header says of a request or a frame. */
typedef struct {
    Kind kind;
    int stream;
    uint32_t flags;
    uint64_t offset;
    uint64_t length;
    /* A client's cookie, or the sequence number of a frame. */
    uint64_t id;
    uint64_t generation;
} Header;

typedef struct Slot {
    Header header;
    Stage stage;
    int index;
    /* It begins on a page. */
    uint8_t *data;
    /* A byte count or a negative errno, from the local disk. */
    int32_t result;
    double arrived_s;
    double begun_s;

    /* Of a client's write: its number, and for each link its last frame, or 0. */
    uint64_t number;
    uint64_t seqs[LINKS];
    bool needs_receipt[LINKS];
    bool syncs_early;

    /* Whether the core has been asked to prepare this write. */
    bool has_asked_for_intent;
    bool has_asked_for_save;

    /* In STAGE_SYNCING: the local sync that must end, and the durable watermarks to reach. */
    uint64_t sync_number;
    uint64_t durable_seqs[LINKS];

    /* The next write that the ring carries out in the same operation. */
    struct Slot *merged;
    struct Slot *older;
    struct Slot *newer;
} Slot;

typedef struct {
    Slot all[SLOTS];
    uint8_t *memory;
    /* For each size class, a stack of free slots that is linked through `newer`. */
    Slot *spare[SIZE_CLASSES];
    /* The slots in use, in the order of their arrival. */
    Slot *oldest;
    Slot *newest;
    int used;
} Slots;

/* Map the memory, which stays untouched until it is used. Return false and set errno on failure. */
bool slots_open(Slots *slots);
void slots_close(Slots *slots);

/* Return a slot in STAGE_FILLING, or NULL if none of that size is free. */
Slot *slots_take(Slots *slots, const Header *header);
void slots_release(Slots *slots, Slot *slot);

static inline bool is_change(const Slot *slot)
{
    return slot->header.kind == KIND_WRITE || slot->header.kind == KIND_WRITE_FRAME;
}

static inline bool overlaps(const Slot *slot, uint64_t start, uint64_t end)
{
    return slot->header.offset < end && start < slot->header.offset + slot->header.length;
}

/* Return whether the lane has started this request, and still carries it. */
static inline bool is_begun(const Slot *slot)
{
    return slot->stage >= STAGE_HELD && slot->stage <= STAGE_FAILED;
}

/* Return whether `length` bytes, at least one, are all zero. */
bool is_zeroes(const uint8_t *data, size_t length);

#endif
