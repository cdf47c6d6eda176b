/* A block's hash for x86-64 processors with AVX2. Nothing else in the module needs those. */

#include "hashes.h"

#if HAS_AVX2_HASH

#pragma GCC target("avx2")
#define XXH_INLINE_ALL
#include <xxhash.h>

uint64_t hash_block_with_avx2(const uint8_t *data)
{
    return XXH3_128bits(data, BLOCK_BYTES).high64;
}

#endif
