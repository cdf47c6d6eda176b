/* The deciding part of the lane. Events go in, and effects come out.
 *
 * It makes no system call and reads no clock, so the simulator runs it too. It acts only within a
 * grant of the core, and keeps a journal from which the core catches up. The structures of the
 * grant and the journal are explained in repl/core/model/lane.py, and the rules in
 * docs/internals/lane.md.
 */

#ifndef LANE_RULES_H
#define LANE_RULES_H

#include "latency.h"
#include "slots.h"
#include "tables.h"

enum {
    RANGES_MAX = 512,
    JOURNAL_MAX = 4096,
    /* As in the NBD protocol and in repl/core/wire.py. */
    REQUEST_FLAG_FUA = 1,
    REQUEST_FLAG_NO_HOLE = 2,
    FRAME_FLAG_PUNCH = 1,
    FRAME_FLAG_RECEIPT = 8,
    FRAME_ACK = 15,
    FRAME_WRITE = 16,
    FRAME_ZERO = 17,
    FRAME_SYNC = 22,
};

/* Who starts the next sync: the lane, the core by itself, or the core when the lane asks. */
typedef enum { SYNC_BY_LANE, SYNC_BY_CORE, SYNC_ON_REQUEST } SyncBy;

typedef struct {
    uint64_t offset;
    uint64_t length;
} Span;

/* The meaning of `is_strict` depends on the list: see `Grant`. */
typedef struct {
    uint64_t start;
    uint64_t end;
    bool is_strict;
} Range;

typedef struct {
    Range each[RANGES_MAX];
    int count;
} Ranges;

/* The stream of frames from a primary to one other replica. */
typedef struct {
    bool is_open;
    bool is_awaited;
    bool asks_for_receipts;
    bool waits_for_receipts;
    uint64_t sent_seq;
    uint64_t acked_seq;
    uint64_t durable_seq;
    uint64_t received_seq;
    uint64_t sync_asked_seq;
    /* The core waits for these three watermarks. 0 stands for none. */
    uint64_t wake_acked_seq;
    uint64_t wake_durable_seq;
    uint64_t wake_received_seq;
} Link;

/* The stream of frames that a secondary receives. */
typedef struct {
    bool is_open;
    /* Frames of the core have yet to reach the disk's queue. */
    bool must_wait;
    int link;
    uint64_t generation;
    uint64_t last_seq;
    uint64_t applied_seq;
    uint64_t durable_seq;
    uint64_t received_seq;
    /* What the last sync covers, and what the primary has asked to be synced. */
    uint64_t sync_seq;
    uint64_t sync_wanted_seq;
    /* Python waits until this frame is applied. 0 stands for none. */
    uint64_t wake_applied_seq;
} Inbound;

/* The core and the lane number their syncs together. At most one runs. */
typedef struct {
    uint64_t begun;
    uint64_t ended;
    /* A write has ended since the last sync began. */
    bool is_unsynced;
    /* A `SyncBy`. */
    int by;
    bool wakes_core;
} Syncs;

/* What the send windows allow. */
typedef struct {
    /* The payload that the links take now, and the largest write that may wait for more. */
    int64_t free_bytes;
    int64_t waiting_bytes_max;
    /* What the links must deliver in this run before their windows grow. */
    int64_t aging_bytes;
} Credit;

/* The volume's I/O limits. `LimitQueue` in repl/core/model/io_limits.py is the reference. */
typedef struct {
    /* 0 stands for no limit. */
    double requests_per_s;
    double bytes_per_s;
    double burst_s;
    /* For each limit, the time at which the requests that have begun are paid for. */
    double requests_paid_s;
    double bytes_paid_s;
} Allowance;

/* The trims that the lane may carry. With 0 for both, there are none. */
typedef struct {
    uint64_t unit_bytes;
    uint64_t bytes_max;
} Trims;

/* The stored digests that reads are compared with. */
typedef struct {
    bool are_checked;
    Version version;
    uint64_t size_bytes;
    /* The lane has the digest file, and a thread may be writing to that. */
    bool has_file;
    bool is_storing;
} Digests;

typedef struct {
    uint64_t size_bytes;
    uint64_t generation;
    bool may_read;
    bool may_write;
    double lease_ends_s;
    /* The number of the last write. */
    uint64_t number;
    Credit credit;
    Allowance allowance;
    Trims trims;
    Digests digests;
    /* After this time in the lane, a request no longer waits there for Python or for credit. */
    double wait_s_max;
    /* The number of the last save that has ended, and of the one that would be asked for now. */
    uint64_t last_save;
    uint64_t next_save;
    Link links[LINKS];
    Inbound inbound;
    Syncs syncs;
    /* Python works on these ranges. A write waits for all of them, and a read for strict ones. */
    Ranges busy;
    /* A strict pin stops every write, and another one only zeroes. */
    Ranges pins;
} Grant;

typedef struct {
    uint64_t size_bytes;
    /* Python refuses a request that is not aligned to this. */
    uint64_t block_bytes;
    bool may_write;
    /* How many requests its limits leave to the lane, and how many of those are in use. */
    int requests_max;
    int in_flight;
    /* The same in bytes that its requests read or write. */
    uint64_t bytes_max;
    uint64_t in_flight_bytes;
    /* Its next request must also keep `Rules.in_flight_bytes` within this. */
    uint64_t total_bytes_max;
} Client;

/* A list has space for a full journal, and for all that began before it. */
enum { SPANS_MAX = JOURNAL_MAX + SLOTS };

typedef struct {
    Span each[SPANS_MAX];
    int count;
} Spans;

typedef struct {
    int reads;
    /* The data of the replies, and the part of it that was compared with digests. */
    uint64_t read_bytes;
    uint64_t checked_bytes;
    /* The replies to clients, and the frames that were applied. */
    int carried;
    Spans begun;
    /* The part of their lengths that is of trims. */
    uint64_t trimmed_bytes;
    Spans written;
    /* How many of `written` had ended when the last sync began. */
    int covered;
    uint64_t first_seqs[LINKS];
    double heard_s[LINKS];
    /* What the core is asked to prepare. */
    Spans unmarked;
    Spans unsaved;
    bool wants_sync;
    /* A write waits for the send window. */
    bool wants_credit;
    /* The disk has failed a write. */
    bool wants_recall;
    /* Why the last of the requests that leave by themselves does so. */
    Decline leaving;
} Journal;

typedef struct {
    uint8_t type;
    uint32_t flags;
    uint64_t seq;
    uint64_t offset;
    uint64_t length;
    uint64_t generation;
    const uint8_t *payload;
    uint32_t payload_bytes;
} Frame;

typedef struct Rules Rules;

/* The write intents of a range: a region has none, a commit is storing them, or all are durable. */
typedef enum { INTENTS_MISSING, INTENTS_COMING, INTENTS_DURABLE } Intents;

/* What the rules ask of the core's tables. */
typedef struct {
    Intents (*intents_of)(Rules *rules, uint64_t offset, uint64_t length);
    /* Whether no snapshot still needs the old content of the range. */
    bool (*is_saved)(Rules *rules, uint64_t offset, uint64_t length);
    /* Tell for each of some blocks whether it is covered. Return whether any is. */
    bool (*find_covered)(Rules *rules, uint64_t first_block, int count, bool *is_covered);
    bool (*has_table)(Rules *rules, uint64_t extent);
} Facts;

/* What the rules do. A slot's data stays valid until the next `rules_admit`. */
typedef struct {
    void (*send)(Rules *rules, int link, const Frame *frame);
    void (*start_transfer)(Rules *rules, Slot *slot);
    /* Read the tables that the slot's `Expected` names. */
    void (*start_tables)(Rules *rules, Slot *slot);
    void (*start_sync)(Rules *rules);
    void (*reply)(Rules *rules, const Slot *slot);
} Effects;

struct Rules {
    const Facts *facts;
    const Effects *effects;
    uint64_t sector_bytes;
    uint64_t frame_bytes_max;
    double pause_s;

    Grant grant;
    Client clients[STREAMS];
    /* The sum of the clients' `in_flight_bytes`. */
    uint64_t in_flight_bytes;
    /* The last reading of the clock that followed no pause. */
    double now_s;
    Slots slots;
    TableMemory *tables;
    Journal journal;
    Latency latency;

    /* The run must end, because the core has something to do. */
    bool needs_core;
    /* For each stream: why Python must take its waiting requests, and all that follows them. */
    Decline declined[STREAMS];
    int failed_slots;

    /* The number of the sync that a flush, or a write that expects one, needs next. */
    uint64_t sync_needed;
    /* The running sync is the lane's. It covers the frames up to `sync_covers_seq`. */
    bool owns_sync;
    uint64_t sync_covers_seq;
    double sync_begun_s;
    /* The peer's time for the writes up to this frame has been counted. */
    uint64_t timed_seq;
    /* The watermarks of `inbound` have moved since the last ACK. */
    bool owes_ack;

    /* For clients that flush after each write: see `ClientWrites._expect_flush`. */
    uint64_t flushed_number;
    uint64_t expected_number;
    int lockstep_flushes;
};

static inline Expected *expected_of(const Rules *rules, const Slot *slot)
{
    return &rules->tables->expected[slot->index];
}

/* Events. */

/* Begin a run, once `grant` and `clients` are set. */
void rules_begin_run(Rules *rules, double now_s);
/* Take a reading of the clock. After a pause, return false: the run must then end at once. */
bool rules_tick(Rules *rules, double now_s);
/* Return a slot for the payload. NULL means declined, or else that no slot is free right now. */
Slot *rules_admit(Rules *rules, const Header *header);
/* The whole payload is in the slot, and a frame's checksum is right. */
void rules_arrived(Rules *rules, Slot *slot);
/* Count the time that the peer has taken for the writes that it has newly acknowledged. */
void rules_time_peer(Rules *rules);
/* Take an ACK, or decline it and return false. */
bool rules_on_ack(Rules *rules, int link, uint64_t applied, uint64_t durable, uint64_t received);
void rules_transfer_ended(Rules *rules, Slot *slot, int32_t result);
void rules_tables_ended(Rules *rules, Slot *slot, int32_t result);
/* If the sync has failed, it stays the running one, and the core must end it. */
void rules_sync_ended(Rules *rules, bool has_succeeded);
/* Start all that can start now. */
void rules_advance(Rules *rules);
/* Reply to what is finished, until the replies have `read_bytes_max` of data. Return whether more
 * is finished. Read the clock just before.
 */
bool rules_answer(Rules *rules, uint64_t read_bytes_max);
void rules_decline(Rules *rules, int stream, Decline why);
/* Return whether a request has not begun. If another has just ended, it may be able to now. */
bool rules_has_waiting(const Rules *rules);
/* Return whether the members know of a write that has begun, as far as its local write needs. */
bool rules_has_receipts(const Rules *rules, const Slot *slot);

/* Handing requests to Python. */

/* Let go of a request. If its disk operation has begun, keep the slot for the result. */
void rules_hand_over(Rules *rules, Slot *slot);
/* Forget what belonged to the last grant's connections. All requests were handed over before. */
void rules_end_epoch(Rules *rules);

/* For the files of the rules. */

void clients_advance(Rules *rules);
void inbound_advance(Rules *rules);
void syncs_advance(Rules *rules);
void syncs_require(Rules *rules, Slot *slot);
bool syncs_are_done(const Rules *rules, const Slot *slot);
void syncs_ask_peer(Rules *rules, int link);
bool blocks_are_taken(const Rules *rules, const Slot *slot);
bool blocks_are_busy(const Rules *rules, const Slot *slot);
bool blocks_are_pinned(const Rules *rules, const Slot *slot);
bool blocks_may_be_punched(Rules *rules, const Slot *slot);
bool blocks_seek_intents(Rules *rules, Slot *slot);
bool blocks_seek_save(Rules *rules, Slot *slot);
/* Find what a read's blocks must be. Return false if the lane cannot read their tables. */
bool digests_expect(Rules *rules, Slot *slot);
void digests_read_tables(Rules *rules, Slot *slot);
/* Return whether a read that has ended may be answered. If so, count its checked bytes. */
bool digests_pass(Rules *rules, const Slot *slot);
bool limits_allow(const Rules *rules);
void limits_charge(Rules *rules, const Slot *slot);
bool journal_has_space(const Rules *rules);
void journal_add(Spans *spans, const Slot *slot);
void journal_add_begun(Rules *rules, const Slot *slot);
void rules_finish(Rules *rules, Slot *slot);
void rules_leave(Rules *rules, Slot *slot, Decline why);

#endif
