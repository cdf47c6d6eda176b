/* The requests and frames that are in the lane, and the memory for their data. */

#ifndef LANE_SLOTS_H
#define LANE_SLOTS_H

#include <assert.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
    /* A stream is one socket. The first two go to the peer and to the extra node. */
    LINKS = 2,
    CLIENTS = 32,
    STREAMS = LINKS + CLIENTS,
    SLOTS = 208,
    SIZE_CLASSES = 3,
    TRANSFER_BYTES_MAX = 1 << 20,
};

typedef enum {
    KIND_READ,
    KIND_WRITE,
    KIND_FLUSH,
    KIND_WRITE_FRAME,
    KIND_SYNC_FRAME,
    /* The lane carries these two only if they are small, and the grant allows it. */
    KIND_TRIM,
    KIND_ZERO_FRAME,
    /* The rest only keep their place among the others, until Python takes them. */
    KIND_ZEROES,
    /* A frame that Python takes when all earlier ones have begun, and one that it takes at once. */
    KIND_ORDERED_FRAME,
    KIND_URGENT_FRAME,
} Kind;

/* Why a request goes to Python. repl/lane/types.py lists the same reasons in this order. */
typedef enum {
    DECLINE_NONE,
    DECLINE_NO_GRANT,
    DECLINE_COMMAND,
    DECLINE_SIZE,
    DECLINE_PIN,
    DECLINE_LINK,
    DECLINE_LIMIT,
    DECLINE_NEW_WRITER,
    DECLINE_DISK_ERROR,
    DECLINE_CONTROL_FRAME,
    DECLINE_END,
    DECLINE_MEMORY,
    DECLINE_IO_LIMIT,
    DECLINE_SLOW,
    DECLINE_DIGEST,
} Decline;

/* The order of the stages has no meaning. */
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
    /* Only of a frame. */
    uint64_t generation;
    int frame_type;
    uint32_t frame_payload_bytes;
} Header;

typedef struct Slot {
    Header header;
    Stage stage;
    int index;
    /* No other use of a slot in this lane has this number. */
    uint64_t serial;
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

    /* Of a read: whether it has covered blocks, and whether the kernel still reads their tables. It
     * stays on the disk until that has ended, even if `result` is here.
     */
    bool is_compared;
    bool awaits_tables;
    bool has_result;

    /* Why the lane cannot carry this request, and whether Python takes it after this run. */
    Decline odd;
    bool is_leaving;

    /* Whether this run has asked the core for intents, and the save that was last asked for. */
    bool has_asked_for_intents;
    uint64_t save_number;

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
    uint64_t last_serial;
} Slots;

/* Map the memory, which stays untouched until it is used. Return false and set errno on failure. */
bool slots_open(Slots *slots);
void slots_close(Slots *slots);

/* Return the memory to the kernel. No slot may be in use. */
void slots_free_memory(Slots *slots);

/* Return a slot in STAGE_FILLING, or NULL if none of that size is free. */
Slot *slots_take(Slots *slots, const Header *header);
void slots_release(Slots *slots, Slot *slot);

static inline bool is_frame(const Header *header)
{
    return header->stream < LINKS;
}

/* Return the size of what follows a header in its socket. */
static inline uint64_t payload_bytes(const Header *header)
{
    if (is_frame(header))
        return header->frame_payload_bytes;
    return header->kind == KIND_WRITE ? header->length : 0;
}

/* Return the size of the data in a request's slot. */
static inline uint64_t data_bytes(const Header *header)
{
    return header->kind == KIND_READ ? header->length : payload_bytes(header);
}

/* Return whether the lane would carry a request by punching a hole. */
static inline bool is_punch(const Slot *slot)
{
    return slot->header.kind == KIND_TRIM || slot->header.kind == KIND_ZERO_FRAME;
}

/* Return whether a request changes the blocks in its range. */
static inline bool is_change(const Slot *slot)
{
    Kind kind = slot->header.kind;
    return kind == KIND_WRITE || kind == KIND_WRITE_FRAME || kind == KIND_ZEROES || is_punch(slot);
}

/* Return whether a client asks for a change. Once one has begun, it counts as a write. */
static inline bool is_clients_change(const Slot *slot)
{
    return is_change(slot) && !is_frame(&slot->header);
}

static inline bool overlaps(const Slot *slot, uint64_t start, uint64_t end)
{
    return slot->header.offset < end && start < slot->header.offset + slot->header.length;
}

/* Return whether the local disk has given its result for a request that the lane still carries. */
static inline bool is_past_disk(const Slot *slot)
{
    Stage stage = slot->stage;
    return stage == STAGE_ENDED || stage == STAGE_SYNCING || stage == STAGE_FAILED;
}

/* Return whether such a request has been sent to the local disk. */
static inline bool is_issued(const Slot *slot)
{
    return slot->stage == STAGE_ON_DISK || is_past_disk(slot);
}

/* Return whether the lane has started this request, and still carries it. */
static inline bool is_begun(const Slot *slot)
{
    return slot->stage == STAGE_HELD || is_issued(slot);
}

/* Return whether the kernel has a slot's memory, whichever path carries the request. */
static inline bool is_in_kernel(const Slot *slot)
{
    Stage stage = slot->stage;
    return stage == STAGE_ON_DISK || stage == STAGE_RECALLED || stage == STAGE_DROPPED;
}

/* Return whether `length` bytes, at least one, are all zero. */
bool is_zeroes(const uint8_t *data, size_t length);

#endif
