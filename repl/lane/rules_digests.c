/* Comparing a read with the stored digests. The lane judges no mismatch: Python reads again.
 *
 * What is covered counts at the read's beginning. No write to its blocks is on its way to the disk
 * then, and none begins until it has ended.
 */

#include "rules.h"

static uint64_t smaller(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

static uint64_t larger(uint64_t one, uint64_t other)
{
    return one > other ? one : other;
}

static uint64_t end_block(const Expected *expected)
{
    return expected->first_block + (uint64_t)expected->block_count;
}

/* Return the size of a block. The volume's last one may be short. */
static uint64_t bytes_of(const Expected *expected, uint64_t block)
{
    return smaller(BLOCK_BYTES, expected->size_bytes - block * BLOCK_BYTES);
}

/* Find the whole blocks of a read. */
static void find_blocks(Expected *expected, const Header *header)
{
    uint64_t end = smaller(header->offset + header->length, expected->size_bytes);
    uint64_t first = (header->offset + BLOCK_BYTES - 1) / BLOCK_BYTES;
    uint64_t behind = end / BLOCK_BYTES;
    if (end == expected->size_bytes && end % BLOCK_BYTES)
        behind++;
    expected->first_block = first;
    expected->block_count = behind > first ? (int)(behind - first) : 0;
    assert(expected->block_count <= READ_BLOCKS_MAX);
}

/* Take away the blocks that this run has written. The core uncovers those only after the run. */
static void forget_written(const Rules *rules, const Expected *expected, bool *is_covered)
{
    uint64_t start = expected->first_block * BLOCK_BYTES;
    uint64_t end = end_block(expected) * BLOCK_BYTES;
    const Spans *begun = &rules->journal.begun;
    for (const Span *span = begun->each; span < begun->each + begun->count; span++) {
        uint64_t from = larger(span->offset, start);
        uint64_t to = smaller(span->offset + span->length, end);
        if (from >= to)
            continue;
        for (uint64_t block = from / BLOCK_BYTES; block * BLOCK_BYTES < to; block++)
            is_covered[block - expected->first_block] = false;
    }
}

/* Enter the digests of a table, for those blocks of its extent that wait for them. */
static void take_digests(Expected *expected, const Table *table)
{
    uint64_t first = larger(expected->first_block, table->extent * EXTENT_BLOCKS);
    uint64_t behind = smaller(end_block(expected), (table->extent + 1) * EXTENT_BLOCKS);
    for (uint64_t block = first; block < behind; block++) {
        uint32_t *entry = &expected->blocks[block - expected->first_block];
        if (*entry == EXPECT_UNREAD_DIGEST)
            *entry = tables_digest_of(table, block);
    }
}

/* Enter what the read's blocks in one extent must be, or that its table must be read. */
static void expect_in_extent(Rules *rules, Expected *expected, uint64_t extent,
                             const bool *is_covered)
{
    uint64_t first = larger(expected->first_block, extent * EXTENT_BLOCKS);
    uint64_t behind = smaller(end_block(expected), (extent + 1) * EXTENT_BLOCKS);
    bool has_table = rules->facts->has_table(rules, extent);
    uint32_t if_covered = has_table ? EXPECT_UNREAD_DIGEST : EXPECT_ZEROES;
    bool needs_table = false;
    for (uint64_t block = first; block < behind; block++) {
        uint64_t place = block - expected->first_block;
        expected->blocks[place] = is_covered[place] ? if_covered : EXPECT_ANYTHING;
        needs_table |= expected->blocks[place] == EXPECT_UNREAD_DIGEST;
    }
    if (!needs_table)
        return;
    const Table *table = tables_find(rules->tables, expected->version, extent);
    if (table) {
        take_digests(expected, table);
        return;
    }
    if (!expected->table_count)
        expected->first_extent = extent;
    expected->table_count++;
}

bool digests_expect(Rules *rules, Slot *slot)
{
    const Digests *digests = &rules->grant.digests;
    slot->is_compared = false;
    if (!digests->are_checked)
        return true;
    Expected *expected = expected_of(rules, slot);
    expected->version = digests->version;
    expected->size_bytes = digests->size_bytes;
    expected->table_count = 0;
    expected->lacks_tables = false;
    find_blocks(expected, &slot->header);

    bool is_covered[READ_BLOCKS_MAX];
    const Facts *facts = rules->facts;
    if (!facts->find_covered(rules, expected->first_block, expected->block_count, is_covered))
        return true;
    forget_written(rules, expected, is_covered);
    uint64_t last = (end_block(expected) - 1) / EXTENT_BLOCKS;
    for (uint64_t extent = expected->first_block / EXTENT_BLOCKS; extent <= last; extent++)
        expect_in_extent(rules, expected, extent, is_covered);
    slot->is_compared = true;
    return !expected->table_count || (HAS_XXHASH && digests->has_file);
}

void digests_read_tables(Rules *rules, Slot *slot)
{
    slot->awaits_tables = slot->is_compared && expected_of(rules, slot)->table_count;
    if (slot->awaits_tables)
        rules->effects->start_tables(rules, slot);
}

/* Return whether the digest file may have been written since a read began. */
static bool may_have_changed(const Rules *rules, const Expected *expected)
{
    const Digests *digests = &rules->grant.digests;
    return digests->is_storing || !is_same_version(digests->version, expected->version);
}

/* Take the tables that have been read. Return false if one of them may be torn. */
static bool take_tables(Rules *rules, Expected *expected)
{
    for (int place = 0; place < expected->table_count; place++) {
        uint64_t extent = expected->first_extent + (uint64_t)place;
        const uint8_t *raw = expected->raw + place * TABLE_BYTES;
        bool is_sealed = tables_are_sealed(raw, expected->version.digests_id, extent);
        if (!is_sealed && may_have_changed(rules, expected))
            return false;
        const uint8_t *valid = is_sealed ? raw : NULL;
        take_digests(expected, tables_add(rules->tables, expected->version, extent, valid));
    }
    return true;
}

void rules_tables_ended(Rules *rules, Slot *slot, int32_t result)
{
    assert(slot->awaits_tables);
    Expected *expected = expected_of(rules, slot);
    expected->lacks_tables = result != tables_bytes(expected) || !take_tables(rules, expected);
    slot->awaits_tables = false;
    if (slot->has_result)
        rules_transfer_ended(rules, slot, slot->result);
}

static bool is_as_expected(const uint8_t *data, uint64_t length, uint32_t wanted)
{
    if (wanted == EXPECT_ZEROES)
        return is_zeroes(data, length);
    return tables_digest_for(data, length) == wanted;
}

bool digests_pass(Rules *rules, const Slot *slot)
{
    if (!slot->is_compared)
        return true;
    const Expected *expected = expected_of(rules, slot);
    if (expected->lacks_tables)
        return false;
    uint64_t checked_bytes = 0;
    for (uint64_t block = expected->first_block; block < end_block(expected); block++) {
        uint32_t wanted = expected->blocks[block - expected->first_block];
        if (wanted == EXPECT_ANYTHING)
            continue;
        const uint8_t *data = slot->data + (block * BLOCK_BYTES - slot->header.offset);
        uint64_t length = bytes_of(expected, block);
        if (!is_as_expected(data, length, wanted))
            return false;
        checked_bytes += length;
    }
    rules->journal.checked_bytes += checked_bytes;
    return true;
}
