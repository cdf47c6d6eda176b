/* The hashes of the digest file. They come from the system's xxhash.h, which is compiled in.
 *
 * A build without that header has none, and leaves the reads that need them to Python.
 */

#ifndef LANE_HASHES_H
#define LANE_HASHES_H

#include <stddef.h>
#include <stdint.h>

#if defined(__has_include) && !defined(LANE_WITHOUT_XXHASH)
#if __has_include(<xxhash.h>)
#define HAS_XXHASH 1
#endif
#endif
#ifndef HAS_XXHASH
#define HAS_XXHASH 0
#endif

/* Only GCC can compile one file of a module for other instructions, by a pragma. */
#if HAS_XXHASH && defined(__x86_64__) && !defined(__clang__)
#define HAS_AVX2_HASH 1
#else
#define HAS_AVX2_HASH 0
#endif

enum { BLOCK_SHIFT = 12, BLOCK_BYTES = 1 << BLOCK_SHIFT };

/* Return the first 8 bytes of XXH3-128, and all of XXH3-64, as big-endian numbers. */
uint64_t hash_block(const uint8_t *data, size_t length);
uint64_t hash_table(const uint8_t *data, size_t length);

/* For `hash_block`: the same for `BLOCK_BYTES`, on a processor that has AVX2. */
uint64_t hash_block_with_avx2(const uint8_t *data);

#endif
