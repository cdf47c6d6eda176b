/* The hashes with the instructions that every processor has, and the choice of faster ones. */

#include "hashes.h"

#if HAS_XXHASH

#define XXH_INLINE_ALL
#include <xxhash.h>

uint64_t hash_block(const uint8_t *data, size_t length)
{
#if HAS_AVX2_HASH
    if (length == BLOCK_BYTES && __builtin_cpu_supports("avx2"))
        return hash_block_with_avx2(data);
#endif
    return XXH3_128bits(data, length).high64;
}

uint64_t hash_table(const uint8_t *data, size_t length)
{
    return XXH3_64bits(data, length);
}

#else

#include <stdlib.h>

/* Such a build reads no table, so nothing calls these. */

uint64_t hash_block(const uint8_t *data, size_t length)
{
    (void)data;
    (void)length;
    abort();
}

uint64_t hash_table(const uint8_t *data, size_t length)
{
    return hash_block(data, length);
}

#endif
