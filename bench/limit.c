/* The C baseline: the same I/O on two nodes, and nothing else.
 *
 *   limit secondary --listen PORT --file FILE [TLS] [--direct [COST...]]
 *   limit primary {--socket PATH | --listen PORT} --file FILE [--peer PORT] [TLS]
 *                 [--direct [COST...]]
 *
 * The primary is an NBD server on a Unix socket or a port of loopback. It passes each WRITE and
 * FLUSH on to the secondary over TCP, as the same NBD request, and answers when both nodes have
 * done it. With --direct, a node uses O_DIRECT and io_uring. Without, it calls pread and pwrite on
 * the page cache. While at most one request is in flight, it polls for 300 us before it sleeps.
 * With --direct, a TRIM punches a hole on both nodes.
 *
 * TLS is `--tls CERTIFICATE KEY`, with two PEM files. Each TCP connection then has TLS 1.3 from its
 * first byte: the one between the nodes, and those of a primary's clients. The option needs a build
 * with limit_tls.c and OpenSSL.
 *
 * Each COST adds the work of one of the product's rules, but not its benefit. Give both nodes the
 * same ones.
 *
 *   --receipts       The primary writes to its disk only after the secondary has the payload.
 *   --checksums      Both nodes compute the CRC32C of each payload.
 *   --kernel-thread  A kernel thread starts each disk operation.
 *   --periodic-sync  The primary syncs after 4,096 writes without a flush.
 *   --stream-syncs   Both nodes sync after each 256 MiB. A stream needs a commit of write intents
 *                    that often, and a commit flushes the disk's cache.
 *   --checks         A node looks for a writeback error and a truncation after each batch of reads,
 *                    and after each sync.
 *   --structured     A client that asks gets its reads as structured replies, which cost it more
 *                    receive calls.
 *
 * One COST is that of a rule which applies only after a snapshot:
 *
 *   --saves          Every write is a first write. Each node reads the old blocks, computes their
 *                    CRC32C, appends them to the log FILE.saves, writes a notice, and syncs the
 *                    log. Only then does it write. All blocks that are read share the next sync.
 *
 * One more COST is no rule's, but that of keeping the decisions in Python:
 *
 *   --core-turns     Every 25 ms, a busy node stops for 0.6 ms, and for 1 us more for each write
 *                    since the last stop. The product's core takes that long between two runs of
 *                    the lane.
 *
 * It has no metadata and no order between overlapping writes. It trusts its peer and its clients,
 * and ends at the first surprise. It must never grow a feature. It prints "ready" when it can be
 * used.
 */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <endian.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/io_uring.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#include "limit_tls.h"

#if defined(__x86_64__)
#include <nmmintrin.h>
#define WITH_CRC32C __attribute__((target("sse4.2")))
#define crc32c_word _mm_crc32_u64
#else
#include <arm_acle.h>
#define WITH_CRC32C __attribute__((target("+crc")))
#define crc32c_word __crc32cd
#endif

enum {
    REQUEST_BYTES_MAX = 1 << 20,
    RECEIVE_BYTES = 32 * (28 + 4096),  /* the rest of a larger payload goes straight to its slot */
    SOCKET_BUFFER_BYTES = 4 << 20,
    CLIENTS_MAX = 16,
    SLOTS = 256,
    RING_ENTRIES = 2 * SLOTS,
    POLL_NS = 300000,
    WRITES_PER_SYNC = 4096,
    STREAM_BYTES_PER_SYNC = 256 << 20,
    CORE_TURN_EVERY_NS = 25000000,
    CORE_TURN_NS = 600000,
    CORE_NS_PER_WRITE = 1000,
    PERIODIC_SYNC_COOKIE = SLOTS,
    LOG_WRITE_COOKIE,
    LOG_SYNC_COOKIE,
    OLD_DATA_BIT = 1 << 17,  /* in the cookie of a read for a save */
    SECTOR_BYTES = 512,
    LOG_START = 2 << 20,  /* the notice lies at 0, and the product's block index in between */
    AHEAD_BYTES = 256 << 10,
    RECEIPT_BIT = 1 << 16,  /* in the cookie of a reply that is only a receipt */
    MARKER_BYTES = 16,
};

/* NBD, proto.md of the NBD project: newstyle fixed handshake, simple replies. */
enum {
    NBD_OPT_EXPORT_NAME = 1, NBD_OPT_ABORT = 2, NBD_OPT_INFO = 6, NBD_OPT_GO = 7,
    NBD_OPT_STRUCTURED_REPLY = 8, NBD_REPLY_FLAG_DONE = 1, NBD_REPLY_TYPE_OFFSET_DATA = 1,
    NBD_REP_ACK = 1, NBD_REP_INFO = 3, NBD_INFO_EXPORT = 0,
    NBD_CMD_READ = 0, NBD_CMD_WRITE = 1, NBD_CMD_DISC = 2, NBD_CMD_FLUSH = 3, NBD_CMD_TRIM = 4,
    /* has flags, flush, trim, several connections see the same */
    EXPORT_FLAGS = 1 | 1 << 2 | 1 << 5 | 1 << 8,
};
static const uint64_t NBD_MAGIC = 0x4e42444d41474943, NBD_OPTION_MAGIC = 0x49484156454f5054,
                      NBD_OPTION_REPLY_MAGIC = 0x3e889045565a9;
static const uint32_t NBD_REP_ERR_UNSUP = 0x80000001, NBD_REQUEST_MAGIC = 0x25609513,
                      NBD_REPLY_MAGIC = 0x67446698, NBD_STRUCTURED_REPLY_MAGIC = 0x668e33ef;

struct request {
    uint32_t magic;
    uint16_t flags, type;
    uint64_t cookie, offset;
    uint32_t length;
} __attribute__((packed));

struct reply {
    uint32_t magic, error;
    uint64_t cookie;
} __attribute__((packed));

/* What precedes the data in a structured reply to a read. */
struct data_chunk {
    uint32_t magic;
    uint16_t flags, type;
    uint64_t cookie;
    uint32_t length;
    uint64_t offset;
} __attribute__((packed));

/* What a turn sends to one socket, in one call. */
struct connection {
    int fd;  /* -1: none */
    Session *tls;  /* NULL: not encrypted */
    bool is_structured;
    int in_flight, pieces_used;
    struct iovec pieces[2 * SLOTS];
};

/* A request in flight. Its cookie towards the ring and the peer is the slot's index. */
struct slot {
    struct connection *client;
    struct request request;
    struct reply reply;
    int waits;
    unsigned char *data;
    struct reply receipt;
    struct data_chunk chunk;
    int holds;  /* what a write awaits before it goes to the disk: its receipt, and its save */
    unsigned char *old_data;
};

static int file_fd;
static uint64_t file_bytes;
static bool is_direct, is_secondary, listens_on_tcp, has_tls;
static struct {
    bool receipts, checksums, kernel_thread, periodic_sync, stream_syncs, checks, structured;
    bool saves, core_turns;
} costs;
static struct connection clients[CLIENTS_MAX], peer = {.fd = -1};
static struct slot slots[SLOTS];
/* A slot is `answered` until its reply is sent, and only then `spare`. */
static int spare[SLOTS], spares, answered[SLOTS], answers;

/* Sockets. */

static void send_all(struct connection *to, struct iovec *vector, int count)
{
    if (to->tls && count) {
        tls_send(to->tls, vector, count);
        return;
    }
    while (count) {
        struct msghdr message = {.msg_iov = vector, .msg_iovlen = (size_t)count};
        ssize_t sent = sendmsg(to->fd, &message, MSG_NOSIGNAL);
        if (sent < 0)
            err(1, "sendmsg");
        for (; count && (size_t)sent >= vector->iov_len; vector++, count--)
            sent -= (ssize_t)vector->iov_len;
        if (count) {
            vector->iov_base = (char *)vector->iov_base + sent;
            vector->iov_len -= (size_t)sent;
        }
    }
}

static void send_bytes(struct connection *to, const void *bytes, size_t count)
{
    send_all(to, &(struct iovec){(void *)(uintptr_t)bytes, count}, 1);
}

/* Do as recv does, with or without TLS. */
static ssize_t receive(struct connection *from, void *bytes, size_t count, int flags)
{
    if (from->tls)
        return (ssize_t)tls_receive(from->tls, bytes, count);
    return recv(from->fd, bytes, count, flags);
}

/* Return whether a connection has received bytes that poll does not report. */
static bool has_pending(const struct connection *from)
{
    return from->tls && tls_has_pending(from->tls);
}

/* A completion of the ring interrupts MSG_WAITALL. */
static void receive_bytes(struct connection *from, void *bytes, size_t count)
{
    for (size_t have = 0; have < count;) {
        ssize_t got = receive(from, (char *)bytes + have, count - have, MSG_WAITALL);
        if (got <= 0)
            errx(1, "a message ended early");
        have += (size_t)got;
    }
}

/* As the product does: a size cut to net.core.{w,r}mem_max (208 KiB on many machines) would also
 * end the kernel's own growth for TCP. */
static void tune(int fd, bool is_tcp)
{
    int size = SOCKET_BUFFER_BYTES, on = 1;
    if (setsockopt(fd, SOL_SOCKET, SO_SNDBUFFORCE, &size, sizeof size) && !is_tcp)
        setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &size, sizeof size);
    if (setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &size, sizeof size) && !is_tcp)
        setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &size, sizeof size);
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);  /* fails on a Unix socket */
}

static void add_piece(struct connection *to, void *bytes, size_t count)
{
    to->pieces[to->pieces_used++] = (struct iovec){bytes, count};
}

static void send_pieces(struct connection *to)
{
    if (to->fd >= 0)
        send_all(to, to->pieces, to->pieces_used);
    to->pieces_used = 0;
}

/* Close a client's connection. */
static void hang_up(struct connection *client)
{
    if (client->tls)
        tls_close(client->tls);
    client->tls = NULL;
    close(client->fd);
    client->fd = -1;
}

/* The ring, by its system calls: liburing's headers are not part of a usual installation. */

static struct {
    int fd;
    unsigned queued, *sq_tail, *cq_head, *cq_tail, cq_mask;
    struct io_uring_sqe *entries;
    struct io_uring_cqe *completions;
} ring = {.fd = -1};

static void *map(size_t count, int fd, off_t offset)
{
    int flags = fd < 0 ? MAP_PRIVATE | MAP_ANONYMOUS : MAP_SHARED;
    void *bytes = mmap(NULL, count, PROT_READ | PROT_WRITE, flags, fd, offset);
    if (bytes == MAP_FAILED)
        err(1, "mmap");
    return bytes;
}

static void open_ring(void)
{
    struct io_uring_params made = {.flags = IORING_SETUP_COOP_TASKRUN};
    if ((ring.fd = (int)syscall(SYS_io_uring_setup, RING_ENTRIES, &made)) < 0)
        err(1, "io_uring_setup");
    char *sq = map(made.sq_off.array + RING_ENTRIES * sizeof(unsigned), ring.fd,
                   IORING_OFF_SQ_RING);
    char *cq = map(made.cq_off.cqes + made.cq_entries * sizeof *ring.completions, ring.fd,
                   IORING_OFF_CQ_RING);
    ring.entries = map(RING_ENTRIES * sizeof *ring.entries, ring.fd, IORING_OFF_SQES);
    ring.sq_tail = (unsigned *)(sq + made.sq_off.tail);
    ring.cq_head = (unsigned *)(cq + made.cq_off.head);
    ring.cq_tail = (unsigned *)(cq + made.cq_off.tail);
    ring.cq_mask = made.cq_entries - 1;
    ring.completions = (struct io_uring_cqe *)(cq + made.cq_off.cqes);
    for (unsigned i = 0; i < RING_ENTRIES; i++)
        ((unsigned *)(sq + made.sq_off.array))[i] = i;
}

/* Return the next entry of the ring, for an operation on the file. */
static struct io_uring_sqe *queue_entry(uint8_t opcode, uint64_t cookie)
{
    struct io_uring_sqe *entry = &ring.entries[(*ring.sq_tail + ring.queued++) % RING_ENTRIES];
    *entry = (struct io_uring_sqe){.opcode = opcode, .fd = file_fd, .user_data = cookie};
    if (costs.kernel_thread)
        entry->flags = IOSQE_ASYNC;
    return entry;
}

static void submit(void)
{
    if (!ring.queued)
        return;
    __atomic_store_n(ring.sq_tail, *ring.sq_tail + ring.queued, __ATOMIC_RELEASE);
    if (syscall(SYS_io_uring_enter, ring.fd, ring.queued, 0, 0, NULL, 0) != ring.queued)
        err(1, "io_uring_enter");
    ring.queued = 0;
}

/* The costs of the product's rules. */

static uint64_t unsynced_writes;
static uint64_t unsynced_bytes;
static int64_t writes_since_core_turn;
static struct {
    int writeback_fd, memory_fd;
    unsigned char *marker;
} watch;

/* Compute three interleaved CRCs, as the product's library does, and discard them. */
WITH_CRC32C static void checksum(const unsigned char *payload, size_t count)
{
    const uint64_t *words = (const uint64_t *)payload;
    size_t third = count / sizeof *words / 3;
    uint64_t sums[3] = {0};
    for (size_t i = 0; i < third; i++) {
        sums[0] = crc32c_word(sums[0], words[i]);
        sums[1] = crc32c_word(sums[1], words[third + i]);
        sums[2] = crc32c_word(sums[2], words[2 * third + i]);
    }
    volatile uint64_t result = sums[0] ^ sums[1] ^ sums[2];
    (void)result;
}

/* Queue an fdatasync of the file. */
static void queue_sync(uint64_t cookie)
{
    queue_entry(IORING_OP_FSYNC, cookie)->fsync_flags = IORING_FSYNC_DATASYNC;
    unsynced_writes = 0;
    unsynced_bytes = 0;
}

/* Count a queued write, and queue a sync if one is due. */
static void count_write(uint32_t length)
{
    writes_since_core_turn++;
    unsynced_writes++;
    unsynced_bytes += length;
    bool has_many = costs.periodic_sync && !is_secondary && unsynced_writes == WRITES_PER_SYNC;
    bool has_much = costs.stream_syncs && unsynced_bytes >= STREAM_BYTES_PER_SYNC;
    if (has_many || has_much)
        queue_sync(PERIODIC_SYNC_COOKIE);
}

/* Prepare the checks. The marker is a private copy of the last page, which a truncation unmaps. */
static void open_watch(const char *path)
{
    uint64_t page_bytes = (uint64_t)sysconf(_SC_PAGESIZE);
    off_t last_page = (off_t)((file_bytes - 1) / page_bytes * page_bytes);
    watch.writeback_fd = open(path, O_RDONLY);
    watch.memory_fd = open("/proc/self/mem", O_RDONLY);
    watch.marker = mmap(NULL, page_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE, file_fd, last_page);
    if (watch.writeback_fd < 0 || watch.memory_fd < 0 || watch.marker == MAP_FAILED)
        err(1, "--checks");
    memset(watch.marker, 1, MARKER_BYTES);
}

/* Look for a writeback error and for a truncation, with the product's system calls. */
static void check_after_reads(void)
{
    const off_t past_the_end = INT64_C(1) << 62;
    unsigned char marker[MARKER_BYTES];
    if (sync_file_range(watch.writeback_fd, past_the_end, 1, SYNC_FILE_RANGE_WAIT_BEFORE))
        err(1, "writeback");
    if (pread(watch.memory_fd, marker, sizeof marker, (off_t)(uintptr_t)watch.marker) < 0)
        err(1, "the marker");
}

/* Make the same checks, and also look at the file's size. */
static void check_after_sync(void)
{
    struct stat status;
    check_after_reads();
    if (fstat(file_fd, &status) || (uint64_t)status.st_size < file_bytes)
        errx(1, "the file was cut short");
}

/* The log of --saves. */
static struct {
    int fd;
    uint64_t length, allocated_length;
    /* The writes whose old blocks are read. The first `saving` of them are in the running save. */
    struct slot *writes[SLOTS];
    int count, saving;
} saves;

static void open_log(const char *file)
{
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s.saves", file);
    if ((saves.fd = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600)) < 0)
        err(1, "%s", path);
}

/* Queue the read of the blocks that a write will change. */
static void read_old_data(const struct slot *slot)
{
    struct io_uring_sqe *entry = queue_entry(IORING_OP_READ, slot->request.cookie | OLD_DATA_BIT);
    entry->addr = (uintptr_t)slot->old_data;
    entry->len = be32toh(slot->request.length);
    entry->off = be64toh(slot->request.offset);
}

/* Queue a write to the log's file. The next entry of the ring begins when it has ended. */
static void queue_log_write(const struct iovec *pieces, int count, uint64_t offset)
{
    struct io_uring_sqe *entry = queue_entry(IORING_OP_WRITEV, LOG_WRITE_COOKIE);
    entry->fd = saves.fd;
    entry->flags |= IOSQE_IO_LINK | IOSQE_CQE_SKIP_SUCCESS;
    entry->addr = (uintptr_t)pieces;
    entry->len = (uint32_t)count;
    entry->off = offset;
}

/* Make space for a batch. A small one gets zeroes ahead, so that its sync changes no metadata. */
static void allocate_log(uint64_t batch_bytes)
{
    static unsigned char zeroes[AHEAD_BYTES];
    static const struct iovec ahead = {zeroes, sizeof zeroes};
    if (saves.length > file_bytes) {  /* a snapshot never takes more than its volume */
        if (ftruncate(saves.fd, 0))
            err(1, "ftruncate");
        saves.length = 0;
        saves.allocated_length = 0;
    }
    if (batch_bytes <= AHEAD_BYTES / 8 && saves.length + batch_bytes > saves.allocated_length) {
        queue_log_write(&ahead, 1, LOG_START + saves.length);
        saves.allocated_length = saves.length + AHEAD_BYTES;
    }
}

/* Queue one batch with all old blocks that are read, its notice, and their sync. */
static void start_save(void)
{
    static unsigned char header[SECTOR_BYTES];
    static struct iovec batch[1 + SLOTS] = {{header, sizeof header}};
    uint64_t batch_bytes = sizeof header;
    for (; saves.saving < saves.count; saves.saving++) {
        const struct slot *slot = saves.writes[saves.saving];
        uint32_t length = be32toh(slot->request.length);
        checksum(slot->old_data, length);
        batch[1 + saves.saving] = (struct iovec){slot->old_data, length};
        batch_bytes += length;
    }
    allocate_log(batch_bytes);
    queue_log_write(batch, 1 + saves.saving, LOG_START + saves.length);
    queue_log_write(batch, 1, 0);
    struct io_uring_sqe *entry = queue_entry(IORING_OP_FSYNC, LOG_SYNC_COOKIE);
    entry->fd = saves.fd;
    entry->fsync_flags = IORING_FSYNC_DATASYNC;
    saves.length += batch_bytes;
}

/* Requests. */

/* Add the header of a read's only chunk to its client's output. */
static void add_chunk_header(struct slot *slot)
{
    slot->chunk = (struct data_chunk){
        .magic = htobe32(NBD_STRUCTURED_REPLY_MAGIC),
        .flags = htobe16(NBD_REPLY_FLAG_DONE),
        .type = htobe16(NBD_REPLY_TYPE_OFFSET_DATA),
        .cookie = slot->reply.cookie,
        .length = htobe32(sizeof slot->chunk.offset + be32toh(slot->request.length)),
        .offset = slot->request.offset,
    };
    add_piece(slot->client, &slot->chunk, sizeof slot->chunk);
}

static void done(struct slot *slot)
{
    if (--slot->waits)
        return;
    bool is_read = be16toh(slot->request.type) == NBD_CMD_READ;
    if (is_read && slot->client->is_structured)
        add_chunk_header(slot);
    else
        add_piece(slot->client, &slot->reply, sizeof slot->reply);
    if (is_read)
        add_piece(slot->client, slot->data, be32toh(slot->request.length));
    slot->client->in_flight--;
    answered[answers++] = (int)(slot - slots);
}

static void done_here(struct slot *slot, ssize_t result)
{
    bool is_trim = be16toh(slot->request.type) == NBD_CMD_TRIM;
    if (result != (is_trim ? 0 : be32toh(slot->request.length)))
        errx(1, "a request of type %u ended with %zd", be16toh(slot->request.type), result);
    done(slot);
}

static void queue_punch(const struct slot *slot)
{
    struct io_uring_sqe *entry = queue_entry(IORING_OP_FALLOCATE, slot->request.cookie);
    entry->off = be64toh(slot->request.offset);
    entry->addr = be32toh(slot->request.length);
    entry->len = FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE;
}

/* Queue a request's operation in the ring. */
static void start_direct(struct slot *slot)
{
    uint16_t type = be16toh(slot->request.type);
    if (type == NBD_CMD_FLUSH) {
        queue_sync(slot->request.cookie);
        return;
    }
    if (type == NBD_CMD_TRIM) {
        queue_punch(slot);
        return;
    }
    uint8_t opcode = type == NBD_CMD_READ ? IORING_OP_READ : IORING_OP_WRITE;
    struct io_uring_sqe *entry = queue_entry(opcode, slot->request.cookie);
    entry->addr = (uintptr_t)slot->data;
    entry->len = be32toh(slot->request.length);
    entry->off = be64toh(slot->request.offset);
    if (type == NBD_CMD_WRITE)
        count_write(entry->len);
}

/* End one of a write's holds, and start the write after the last. */
static void release(struct slot *slot)
{
    if (!--slot->holds)
        start_direct(slot);
}

/* Take the result of an operation of --saves. */
static void on_save_step(uint64_t cookie, int32_t result)
{
    if (result < 0 || cookie == LOG_WRITE_COOKIE)
        errx(1, "a step of a save ended with %d", result);
    if (cookie & OLD_DATA_BIT) {
        saves.writes[saves.count++] = &slots[cookie ^ OLD_DATA_BIT];
        return;
    }
    for (int i = 0; i < saves.saving; i++)
        release(saves.writes[i]);
    saves.count -= saves.saving;
    memmove(saves.writes, saves.writes + saves.saving, (size_t)saves.count * sizeof *saves.writes);
    saves.saving = 0;
}

/* In the page cache, the flushes of one receive share a sync, as the product's do. */
static void start_here(struct slot *slot, bool *has_synced)
{
    uint16_t type = be16toh(slot->request.type);
    uint32_t length = be32toh(slot->request.length);
    uint64_t offset = be64toh(slot->request.offset);
    if (is_direct) {
        bool awaits_receipt = costs.receipts && type == NBD_CMD_WRITE && peer.fd >= 0;
        bool awaits_save = costs.saves && type == NBD_CMD_WRITE;
        slot->holds = awaits_receipt + awaits_save;
        if (awaits_save)
            read_old_data(slot);
        if (!slot->holds)
            start_direct(slot);
    } else if (type == NBD_CMD_READ) {
        done_here(slot, pread(file_fd, slot->data, length, (off_t)offset));
    } else if (type == NBD_CMD_WRITE) {
        done_here(slot, pwrite(file_fd, slot->data, length, (off_t)offset));
    } else {
        done_here(slot, *has_synced ? 0 : fdatasync(file_fd));
        *has_synced = true;
    }
}

/* Fill `count` bytes from what was received, and then from the socket. */
static void take(struct connection *from, struct iovec *received, void *bytes, size_t count)
{
    size_t have = received->iov_len < count ? received->iov_len : count;
    memcpy(bytes, received->iov_base, have);
    *received = (struct iovec){(char *)received->iov_base + have, received->iov_len - have};
    receive_bytes(from, (char *)bytes + have, count - have);
}

/* Pay for a write that has arrived: its checksum, and on the secondary its receipt. */
static void on_payload(struct slot *slot)
{
    if (costs.checksums)
        checksum(slot->data, be32toh(slot->request.length));
    if (costs.receipts && is_secondary) {
        slot->receipt = slot->reply;
        slot->receipt.cookie |= RECEIPT_BIT;
        add_piece(slot->client, &slot->receipt, sizeof slot->receipt);
    }
}

/* One receive. Its requests go to the secondary first, and to the file while they travel. */
static void take_requests(struct connection *client)
{
    static char bytes[RECEIVE_BYTES];
    ssize_t got = receive(client, bytes, sizeof bytes, 0);
    struct iovec received = {bytes, got > 0 ? (size_t)got : 0};
    struct slot *taken[SLOTS];
    int count = 0;
    bool has_ended = got <= 0, has_synced = false;
    while (received.iov_len) {
        struct request request;
        take(client, &received, &request, sizeof request);
        uint16_t type = be16toh(request.type);
        uint32_t length = be32toh(request.length);
        if (be32toh(request.magic) != NBD_REQUEST_MAGIC ||
            type > (is_direct ? NBD_CMD_TRIM : NBD_CMD_FLUSH) ||
            length > REQUEST_BYTES_MAX || !spares)
            errx(1, "a request that no client of the benchmark sends");
        if ((has_ended = type == NBD_CMD_DISC))
            break;
        struct slot *slot = taken[count++] = &slots[spare[--spares]];
        struct reply reply = {.magic = htobe32(NBD_REPLY_MAGIC), .cookie = request.cookie};
        request.cookie = (uint64_t)(slot - slots);
        *slot = (struct slot){client, request, reply, 1, slot->data, {0}, {0}, 0, slot->old_data};
        client->in_flight++;
        if (type == NBD_CMD_WRITE) {
            take(client, &received, slot->data, length);
            on_payload(slot);
        }
        if (type != NBD_CMD_READ && peer.fd >= 0) {
            slot->waits++;
            add_piece(&peer, &slot->request, sizeof request);
            add_piece(&peer, slot->data, type == NBD_CMD_WRITE ? length : 0);
        }
    }
    send_pieces(&peer);
    send_pieces(client);  /* the secondary's receipts */
    for (int i = 0; i < count; i++)
        start_here(taken[i], &has_synced);
    submit();
    if (has_ended)
        hang_up(client);
}

static void take_acknowledgements(void)
{
    static struct reply replies[SLOTS];
    ssize_t got = receive(&peer, replies, sizeof replies, 0);
    if (got <= 0)
        errx(1, "the secondary is gone");
    receive_bytes(&peer, (char *)replies + got, (size_t)-got % sizeof *replies);
    for (size_t i = 0; i * sizeof *replies < (size_t)got; i++) {
        uint64_t cookie = replies[i].cookie;
        if (cookie & RECEIPT_BIT)
            release(&slots[cookie ^ RECEIPT_BIT]);
        else
            done(&slots[cookie]);
    }
    submit();
}

static void take_completions(void)
{
    unsigned head = *ring.cq_head;
    bool has_read = false;
    for (; head != __atomic_load_n(ring.cq_tail, __ATOMIC_ACQUIRE); head++) {
        struct io_uring_cqe *completion = &ring.completions[head & ring.cq_mask];
        if (completion->user_data > PERIODIC_SYNC_COOKIE) {
            on_save_step(completion->user_data, completion->res);
            continue;
        }
        struct slot *slot = NULL;
        if (completion->user_data != PERIODIC_SYNC_COOKIE)
            slot = &slots[completion->user_data];
        uint16_t type = slot ? be16toh(slot->request.type) : NBD_CMD_FLUSH;
        has_read |= type == NBD_CMD_READ;
        if (costs.checks && type == NBD_CMD_FLUSH)
            check_after_sync();
        if (slot)
            done_here(slot, completion->res);
        else if (completion->res)
            errx(1, "the periodic sync ended with %d", completion->res);
    }
    if (costs.checks && has_read)
        check_after_reads();
    __atomic_store_n(ring.cq_head, head, __ATOMIC_RELEASE);
    if (saves.count && !saves.saving)
        start_save();
    submit();
}

/* Connections. */

static void option_reply(struct connection *client, uint32_t option, uint32_t type,
                         const void *data, uint32_t count)
{
    struct { uint64_t magic; uint32_t option, type, count; } __attribute__((packed)) head = {
        htobe64(NBD_OPTION_REPLY_MAGIC), htobe32(option), htobe32(type), htobe32(count)};
    send_bytes(client, &head, sizeof head);
    if (count)
        send_bytes(client, data, count);
}

/* True when the client may send requests. */
static bool shake_hands(struct connection *client)
{
    struct { uint64_t magic, option_magic; uint16_t flags; } __attribute__((packed)) hello = {
        htobe64(NBD_MAGIC), htobe64(NBD_OPTION_MAGIC), htobe16(3)};
    struct { uint16_t type; uint64_t size; uint16_t flags; } __attribute__((packed)) info = {
        htobe16(NBD_INFO_EXPORT), htobe64(file_bytes), htobe16(EXPORT_FLAGS)};
    struct { uint64_t magic; uint32_t option, count; } __attribute__((packed)) asked;
    unsigned char data[4096];
    uint32_t flags;
    client->is_structured = false;
    send_bytes(client, &hello, sizeof hello);
    receive_bytes(client, &flags, sizeof flags);
    for (;;) {
        receive_bytes(client, &asked, sizeof asked);
        uint32_t option = be32toh(asked.option), count = be32toh(asked.count);
        if (count > sizeof data)
            errx(1, "an option of %u bytes", count);
        receive_bytes(client, data, count);
        if (option == NBD_OPT_GO || option == NBD_OPT_INFO)
            option_reply(client, option, NBD_REP_INFO, &info, sizeof info);
        bool known = option == NBD_OPT_GO || option == NBD_OPT_INFO || option == NBD_OPT_ABORT;
        if (option == NBD_OPT_STRUCTURED_REPLY && costs.structured) {
            client->is_structured = true;
            known = true;
        }
        option_reply(client, option, known ? NBD_REP_ACK : NBD_REP_ERR_UNSUP, NULL, 0);
        if (option == NBD_OPT_GO)
            return true;
        if (option == NBD_OPT_ABORT || option == NBD_OPT_EXPORT_NAME)
            return false;
    }
}

/* The secondary's only client is the primary, which needs no handshake. */
static void accept_client(int listener)
{
    int fd = accept(listener, NULL, NULL);
    if (fd < 0)
        err(1, "accept");
    tune(fd, listens_on_tcp);
    struct connection *client = clients;
    while (client < clients + CLIENTS_MAX && (client->fd >= 0 || client->in_flight))
        client++;
    if (client == clients + CLIENTS_MAX) {
        close(fd);
        return;
    }
    client->fd = fd;
    if (has_tls && listens_on_tcp)
        client->tls = tls_open(fd, true);
    if (!is_secondary && !shake_hands(client))
        hang_up(client);
}

static struct sockaddr_in loopback(uint16_t port)
{
    return (struct sockaddr_in){
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
}

static int listen_on(const void *address, socklen_t address_bytes)
{
    int fd = socket(((const struct sockaddr *)address)->sa_family, SOCK_STREAM, 0), on = 1;
    setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (bind(fd, (const struct sockaddr *)address, address_bytes) || listen(fd, CLIENTS_MAX))
        err(1, "listen");
    return fd;
}

static void connect_peer(uint16_t port)
{
    struct sockaddr_in address = loopback(port);
    peer.fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(peer.fd, (struct sockaddr *)&address, sizeof address))
        err(1, "the secondary on port %u", port);
    tune(peer.fd, true);
    if (has_tls)
        peer.tls = tls_open(peer.fd, false);
}

static int64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

/* Keep the processor busy for as long as a turn of the product's core, if one is due. */
static void pay_for_core_turn(void)
{
    static int64_t ended_ns;
    int64_t begins_ns = now_ns();
    if (begins_ns - ended_ns < CORE_TURN_EVERY_NS)
        return;
    ended_ns = begins_ns + CORE_TURN_NS + writes_since_core_turn * CORE_NS_PER_WRITE;
    writes_since_core_turn = 0;
    while (now_ns() < ended_ns)
        continue;
}

static void serve(int listener)
{
    for (int i = 0; i < CLIENTS_MAX; i++)
        clients[i].fd = -1;
    for (; spares < SLOTS; spares++) {
        spare[spares] = spares;
        slots[spares].data = map(REQUEST_BYTES_MAX, -1, 0);
        slots[spares].old_data = map(REQUEST_BYTES_MAX, -1, 0);
    }
    puts("ready");
    fflush(stdout);
    for (int64_t last_turn_ns = 0;;) {
        struct pollfd polled[CLIENTS_MAX + 3] = {
            {listener, POLLIN, 0}, {peer.fd, POLLIN, 0}, {ring.fd, POLLIN, 0}};
        bool has_input = has_pending(&peer);
        for (int i = 0; i < CLIENTS_MAX; i++) {
            polled[i + 3] = (struct pollfd){clients[i].fd, POLLIN, 0};
            has_input |= has_pending(&clients[i]);
        }
        bool polls = SLOTS - spares < 2 && now_ns() - last_turn_ns < POLL_NS;
        if (poll(polled, CLIENTS_MAX + 3, polls || has_input ? 0 : -1) <= 0 && !has_input) {
            sched_yield();
            continue;
        }
        for (int i = 0; i < CLIENTS_MAX; i++)
            if (polled[i + 3].revents || has_pending(&clients[i]))
                take_requests(&clients[i]);
        if (polled[1].revents || has_pending(&peer))
            take_acknowledgements();
        if (is_direct)
            take_completions();
        for (int i = 0; i < CLIENTS_MAX; i++)
            send_pieces(&clients[i]);
        while (answers)
            spare[spares++] = answered[--answers];
        if (polled[0].revents)
            accept_client(listener);
        if (costs.core_turns)
            pay_for_core_turn();
        last_turn_ns = now_ns();
    }
}

/* Turn on the cost that an option names. Return false if it names none. */
static bool add_cost(const char *option)
{
    if (!strcmp(option, "--receipts"))
        costs.receipts = true;
    else if (!strcmp(option, "--checksums"))
        costs.checksums = true;
    else if (!strcmp(option, "--kernel-thread"))
        costs.kernel_thread = true;
    else if (!strcmp(option, "--periodic-sync"))
        costs.periodic_sync = true;
    else if (!strcmp(option, "--stream-syncs"))
        costs.stream_syncs = true;
    else if (!strcmp(option, "--checks"))
        costs.checks = true;
    else if (!strcmp(option, "--structured"))
        costs.structured = true;
    else if (!strcmp(option, "--saves"))
        costs.saves = true;
    else if (!strcmp(option, "--core-turns"))
        costs.core_turns = true;
    else
        return false;
    return true;
}

/* Turn on TLS, with the two files that `--tls` names. Return their number. */
static int add_tls(char *const *files)
{
    if (!tls_prepare)
        errx(2, "--tls needs a build with limit_tls.c and OpenSSL");
    tls_prepare(files[0], files[1]);
    has_tls = true;
    return 2;
}

int main(int count, char **arguments)
{
    const char *socket_path = NULL, *file = NULL;
    uint16_t listen_port = 0, peer_port = 0;
    for (int i = 2; i < count; i++) {
        bool last = i + 1 == count;
        if (!strcmp(arguments[i], "--socket") && !last)
            socket_path = arguments[++i];
        else if (!strcmp(arguments[i], "--file") && !last)
            file = arguments[++i];
        else if (!strcmp(arguments[i], "--listen") && !last)
            listen_port = (uint16_t)atoi(arguments[++i]);
        else if (!strcmp(arguments[i], "--peer") && !last)
            peer_port = (uint16_t)atoi(arguments[++i]);
        else if (!strcmp(arguments[i], "--tls") && i + 2 < count)
            i += add_tls(&arguments[i + 1]);
        else if (!strcmp(arguments[i], "--direct"))
            is_direct = true;
        else if (!add_cost(arguments[i]))
            errx(2, "what is %s?", arguments[i]);
        else if (!is_direct)
            errx(2, "%s needs --direct before it", arguments[i]);
    }
    struct stat status;
    if (!file || (file_fd = open(file, O_RDWR | (is_direct ? O_DIRECT : 0))) < 0 ||
        fstat(file_fd, &status))
        err(2, "--file %s", file ? file : "is missing");
    file_bytes = (uint64_t)status.st_size;
    prctl(PR_SET_PDEATHSIG, SIGKILL);  /* nothing outlives the benchmark */
    if (is_direct)
        open_ring();
    if (costs.checks)
        open_watch(file);
    if (costs.saves)
        open_log(file);
    if (peer_port)
        connect_peer(peer_port);
    is_secondary = !strcmp(arguments[1], "secondary");
    bool is_primary = !strcmp(arguments[1], "primary");
    if ((is_primary || is_secondary) && listen_port) {
        struct sockaddr_in address = loopback(listen_port);
        listens_on_tcp = true;
        serve(listen_on(&address, sizeof address));
    } else if (is_primary && socket_path) {
        struct sockaddr_un address = {.sun_family = AF_UNIX};
        if (strlen(socket_path) >= sizeof address.sun_path)
            errx(2, "the path of the socket is too long");
        strcpy(address.sun_path, socket_path);
        serve(listen_on(&address, sizeof address));
    }
    errx(2, "say: secondary --listen PORT --file FILE, or primary --socket PATH --file FILE");
}
