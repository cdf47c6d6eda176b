/* Decoding the tables of the digest file, and keeping a fixed number of them. */

#define _GNU_SOURCE
#include "tables.h"

#include <endian.h>
#include <string.h>
#include <sys/mman.h>

enum { CHECKSUM_BYTES = 8, BODY_BYTES = TABLE_BYTES - CHECKSUM_BYTES };

TableMemory *tables_open(void)
{
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    void *memory = mmap(NULL, sizeof(TableMemory), PROT_READ | PROT_WRITE, flags, -1, 0);
    if (memory == MAP_FAILED)
        return NULL;
    madvise(memory, sizeof(TableMemory), MADV_NOHUGEPAGE);
    return memory;
}

void tables_close(TableMemory *memory)
{
    if (memory)
        munmap(memory, sizeof *memory);
}

void tables_free_memory(TableMemory *memory)
{
    madvise(memory, sizeof *memory, MADV_DONTNEED);
}

const Table *tables_find(const TableMemory *memory, Version version, uint64_t extent)
{
    const Table *table = &memory->cached[extent % CACHED_TABLES];
    return table->extent == extent && is_same_version(table->version, version) ? table : NULL;
}

bool tables_are_sealed(const uint8_t *raw, uint64_t digests_id, uint64_t extent)
{
    uint64_t place[] = {htole64(digests_id), htole64(extent)};
    uint8_t hashed[sizeof place + BODY_BYTES];
    memcpy(hashed, place, sizeof place);
    memcpy(hashed + sizeof place, raw, BODY_BYTES);
    uint64_t checksum = htobe64(hash_table(hashed, sizeof hashed));
    return memcmp(raw + BODY_BYTES, &checksum, CHECKSUM_BYTES) == 0;
}

const Table *tables_add(TableMemory *memory, Version version, uint64_t extent, const uint8_t *raw)
{
    Table *table = &memory->cached[extent % CACHED_TABLES];
    table->version = version;
    table->extent = extent;
    if (raw) {
        memcpy(table->digests, raw, sizeof table->digests);
        memcpy(table->present, raw + sizeof table->digests, sizeof table->present);
    } else {
        memset(table->present, 0, sizeof table->present);
    }
    return table;
}

uint32_t tables_digest_of(const Table *table, uint64_t block)
{
    uint64_t place = block % EXTENT_BLOCKS;
    bool is_present = table->present[place / 8] >> place % 8 & 1;
    if (!is_present)
        return EXPECT_ANYTHING;
    const uint8_t *digest = table->digests + place * DIGEST_BYTES;
    return (uint32_t)(digest[0] << 16 | digest[1] << 8 | digest[2]);
}

uint32_t tables_digest_for(const uint8_t *data, size_t length)
{
    return (uint32_t)(hash_block(data, length) >> (64 - 8 * DIGEST_BYTES));
}
