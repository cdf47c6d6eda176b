/* A fixed pool of slots in three sizes. The slot that was released last is used first, so a light
 * load touches little of the memory.
 */

#define _GNU_SOURCE
#include "slots.h"

#include <string.h>
#include <sys/mman.h>

enum {
    SMALL_BYTES = 16 << 10,
    SMALL_SLOTS = 128,
    MEDIUM_BYTES = 256 << 10,
    MEDIUM_SLOTS = 64,
    LARGE_SLOTS = SLOTS - SMALL_SLOTS - MEDIUM_SLOTS,
    HUGE_PAGE_BYTES = 2 << 20,
    /* One huge page more than the slots need, so that they can begin on one. */
    MEMORY_BYTES = SMALL_SLOTS * SMALL_BYTES + MEDIUM_SLOTS * MEDIUM_BYTES +
                   LARGE_SLOTS * TRANSFER_BYTES_MAX + HUGE_PAGE_BYTES,
};

static const size_t CLASS_BYTES[SIZE_CLASSES] = {SMALL_BYTES, MEDIUM_BYTES, TRANSFER_BYTES_MAX};

static int class_of(int index)
{
    if (index < SMALL_SLOTS)
        return 0;
    return index < SMALL_SLOTS + MEDIUM_SLOTS ? 1 : 2;
}

static void push_spare(Slots *slots, Slot *slot)
{
    Slot **top = &slots->spare[class_of(slot->index)];
    slot->newer = *top;
    *top = slot;
}

bool slots_open(Slots *slots)
{
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    void *memory = mmap(NULL, MEMORY_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (memory == MAP_FAILED)
        return false;
    slots->memory = memory;
    uint8_t *data = slots->memory + -(uintptr_t)memory % HUGE_PAGE_BYTES;
    for (int index = 0; index < SLOTS; index++) {
        slots->all[index].index = index;
        slots->all[index].data = data;
        data += CLASS_BYTES[class_of(index)];
    }
    for (int index = SLOTS - 1; index >= 0; index--)
        push_spare(slots, &slots->all[index]);

    /* In a huge page, a large transfer is one segment for the device. Both are only hints. */
    uint8_t *medium = slots->all[SMALL_SLOTS].data;
    madvise(slots->all[0].data, (size_t)SMALL_SLOTS * SMALL_BYTES, MADV_NOHUGEPAGE);
    madvise(medium, (size_t)(data - medium), MADV_HUGEPAGE);
    return true;
}

void slots_close(Slots *slots)
{
    if (slots->memory)
        munmap(slots->memory, MEMORY_BYTES);
    memset(slots, 0, sizeof *slots);
}

void slots_free_memory(Slots *slots)
{
    assert(!slots->used);
    madvise(slots->memory, MEMORY_BYTES, MADV_DONTNEED);
}

Slot *slots_take(Slots *slots, const Header *header)
{
    int size_class = 0;
    while (size_class < SIZE_CLASSES && CLASS_BYTES[size_class] < data_bytes(header))
        size_class++;
    if (size_class == SIZE_CLASSES || !slots->spare[size_class])
        return NULL;

    Slot *slot = slots->spare[size_class];
    slots->spare[size_class] = slot->newer;
    *slot = (Slot){
        .header = *header,
        .stage = STAGE_FILLING,
        .index = slot->index,
        .serial = ++slots->last_serial,
        .data = slot->data,
        .older = slots->newest,
    };
    if (slots->newest)
        slots->newest->newer = slot;
    else
        slots->oldest = slot;
    slots->newest = slot;
    slots->used++;
    return slot;
}

void slots_release(Slots *slots, Slot *slot)
{
    assert(slots->used > 0 && !is_in_kernel(slot));
    if (slot->older)
        slot->older->newer = slot->newer;
    else
        slots->oldest = slot->newer;
    if (slot->newer)
        slot->newer->older = slot->older;
    else
        slots->newest = slot->older;
    slots->used--;
    slot->stage = STAGE_FILLING;
    push_spare(slots, slot);
}

bool is_zeroes(const uint8_t *data, size_t length)
{
    return data[0] == 0 && memcmp(data, data + 1, length - 1) == 0;
}
