/* The conditions that a request's blocks must meet, on both roles. */

#include "rules.h"

/* Return whether `slot` must wait for `other`, which overlaps it. */
static bool must_follow(const Slot *slot, const Slot *other, bool is_other_older)
{
    if (!is_change(slot) && !is_change(other))
        return false;
    if (other->stage == STAGE_WAITING)
        return is_other_older;
    if (is_change(slot) && is_change(other))
        return is_begun(other);
    return other->stage == STAGE_HELD || other->stage == STAGE_ON_DISK;
}

/* Return whether another request in the lane must use these blocks first. */
bool blocks_are_taken(const Rules *rules, const Slot *slot)
{
    uint64_t start = slot->header.offset;
    uint64_t end = start + slot->header.length;
    bool is_other_older = true;
    for (const Slot *other = rules->slots.oldest; other; other = other->newer) {
        if (other == slot)
            is_other_older = false;
        else if (overlaps(other, start, end) && must_follow(slot, other, is_other_older))
            return true;
    }
    return false;
}

/* Return whether Python must finish its work on these blocks first. */
bool blocks_are_busy(const Rules *rules, const Slot *slot)
{
    const Ranges *busy = &rules->grant.busy;
    for (const Range *range = busy->each; range < busy->each + busy->count; range++) {
        if (overlaps(slot, range->start, range->end) && (range->is_strict || is_change(slot)))
            return true;
    }
    return false;
}

/* Return whether the part of a write that lies in `range` is all zeroes. */
static bool writes_zeroes_into(const Slot *slot, const Range *range)
{
    uint64_t offset = slot->header.offset;
    uint64_t start = range->start > offset ? range->start - offset : 0;
    uint64_t end = range->end - offset;
    if (end > slot->header.length)
        end = slot->header.length;
    return is_zeroes(slot->data + start, end - start);
}

/* Return whether a pin must be removed before this write. Only the core can do that. */
bool blocks_are_pinned(const Rules *rules, const Slot *slot)
{
    const Ranges *pins = &rules->grant.pins;
    for (const Range *pin = pins->each; pin < pins->each + pins->count; pin++) {
        if (!overlaps(slot, pin->start, pin->end))
            continue;
        if (pin->is_strict || is_punch(slot) || writes_zeroes_into(slot, pin))
            return true;
    }
    return false;
}

/* Return whether the lane may carry a trim. For any other, Python first looks for holes. */
bool blocks_may_be_punched(Rules *rules, const Slot *slot)
{
    const Trims *trims = &rules->grant.trims;
    uint64_t offset = slot->header.offset;
    uint64_t length = slot->header.length;
    if (!trims->unit_bytes || length > trims->bytes_max || length > rules->frame_bytes_max)
        return false;
    if (offset % trims->unit_bytes || length % trims->unit_bytes)
        return false;
    return rules->facts->intents_of(rules, offset, length) != INTENTS_MISSING;
}

/* Return whether a write has durable intents. If a region has none, ask for them. */
bool blocks_seek_intents(Rules *rules, Slot *slot)
{
    Intents intents = rules->facts->intents_of(rules, slot->header.offset, slot->header.length);
    if (intents == INTENTS_MISSING && !slot->has_asked_for_intents) {
        slot->has_asked_for_intents = true;
        journal_add(&rules->journal.unmarked, slot);
    }
    return intents == INTENTS_DURABLE;
}

/* Return whether the snapshots let a write change the disk. If not, ask for a save.
 *
 * A save that has ended may have gone into an earlier snapshot's delta, so it is asked for again.
 */
bool blocks_seek_save(Rules *rules, Slot *slot)
{
    if (rules->facts->is_saved(rules, slot->header.offset, slot->header.length))
        return true;
    if (slot->save_number <= rules->grant.last_save) {
        slot->save_number = rules->grant.next_save;
        journal_add(&rules->journal.unsaved, slot);
    }
    return false;
}
