/* The tables of the digest file, and the lane's cache of them.
 *
 * repl/disk/replica/digests.py is the reference for their format.
 */

#ifndef LANE_TABLES_H
#define LANE_TABLES_H

#include "hashes.h"
#include "slots.h"

enum {
    EXTENT_BLOCKS = 256,
    DIGEST_BYTES = 3,
    TABLES_OFFSET = 4096,
    TABLE_BYTES = 816,
    /* The most whole blocks of one read, and the most extents that they lie in. */
    READ_BLOCKS_MAX = TRANSFER_BYTES_MAX / BLOCK_BYTES,
    READ_TABLES_MAX = 2,
    CACHED_TABLES = 4096,
};

/* A state of the digest file. A block becomes covered only under a later serial than that of any
 * read of its table that lacks its digest.
 */
typedef struct {
    uint64_t digests_id;
    uint64_t serial;
} Version;

typedef struct {
    _Alignas(64) Version version;
    uint64_t extent;
    /* Bit n is set if the table has a digest for block n. */
    uint8_t present[EXTENT_BLOCKS / 8];
    uint8_t digests[EXTENT_BLOCKS * DIGEST_BYTES];
} Table;

/* What a block must be. Any smaller number is its digest. */
enum { EXPECT_ANYTHING = 1 << 8 * DIGEST_BYTES, EXPECT_ZEROES, EXPECT_UNREAD_DIGEST };

/* What one read is compared with. */
typedef struct {
    /* The digest file and the volume's size when the read began. */
    Version version;
    uint64_t size_bytes;
    /* The read's whole blocks. */
    uint64_t first_block;
    int block_count;
    /* The adjacent tables that must be read into `raw`. */
    uint64_t first_extent;
    int table_count;
    /* They could not be read, or may have been read while they changed. */
    bool lacks_tables;
    uint32_t blocks[READ_BLOCKS_MAX];
    uint8_t raw[READ_TABLES_MAX * TABLE_BYTES];
} Expected;

typedef struct {
    /* By the index of the slot. */
    Expected expected[SLOTS];
    /* An extent has one place here. No digest file has the id 0, so untouched memory is empty. */
    Table cached[CACHED_TABLES];
} TableMemory;

/* Map the memory, which stays untouched until it is used. Return NULL and set errno on failure. */
TableMemory *tables_open(void);
void tables_close(TableMemory *memory);
/* Return the memory to the kernel. No slot may be in use. */
void tables_free_memory(TableMemory *memory);

/* Return the cached table of an extent, or NULL. */
const Table *tables_find(const TableMemory *memory, Version version, uint64_t extent);
/* Return whether the bytes of an extent's table have the right checksum. */
bool tables_are_sealed(const uint8_t *raw, uint64_t digests_id, uint64_t extent);
/* Put a table into the cache, and return it. With NULL for its bytes, it has no digest. */
const Table *tables_add(TableMemory *memory, Version version, uint64_t extent, const uint8_t *raw);
/* Return the digest of a block of the table's extent, or `EXPECT_ANYTHING`. */
uint32_t tables_digest_of(const Table *table, uint64_t block);
/* Return the digest that a table would have for this data. */
uint32_t tables_digest_for(const uint8_t *data, size_t length);

static inline bool is_same_version(Version one, Version other)
{
    return one.digests_id == other.digests_id && one.serial == other.serial;
}

/* Return the place in the digest file, and the size, of the tables that a read needs. */
static inline uint64_t tables_offset(const Expected *expected)
{
    return TABLES_OFFSET + expected->first_extent * TABLE_BYTES;
}

static inline int32_t tables_bytes(const Expected *expected)
{
    return expected->table_count * TABLE_BYTES;
}

#endif
