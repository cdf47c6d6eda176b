/* The methods with which Python takes requests out of the lane. Each returns a list of `Handed`. */

#include "binding.h"

/* What a method is asked for. Each test below uses a part of it. */
typedef struct {
    int stream;
    unsigned long long start;
    unsigned long long end;
    /* Python is about to change that range, and not only to read it. */
    int changes;
} Query;

typedef bool (*Selects)(const Slot *slot, const Query *query);

static bool is_begun_change(const Slot *slot, const Query *Py_UNUSED(query))
{
    return is_change(slot) && is_begun(slot);
}

/* Return the fields of a `Handed`. */
static PyObject *describe(const Rules *rules, const Slot *slot)
{
    const Header *header = &slot->header;
    int error = slot->stage == STAGE_FAILED && slot->result < 0 ? -slot->result : 0;
    return Py_BuildValue(
        "iiiiIKKKKy#diNKN(KK)(NN)N", slot->index, header->stream, header->kind, header->frame_type,
        header->flags, header->id, header->offset, header->length, header->generation, slot->data,
        (Py_ssize_t)payload_bytes(header), rules->now_s - slot->arrived_s, error,
        PyBool_FromLong(is_begun_change(slot, NULL)), slot->number,
        PyBool_FromLong(is_issued(slot)), slot->seqs[0], slot->seqs[1],
        PyBool_FromLong(slot->needs_receipt[0]), PyBool_FromLong(slot->needs_receipt[1]),
        PyBool_FromLong(slot->syncs_early));
}

/* Hand over the selected requests, in the order of their arrival. */
static PyObject *hand_over(RulesObject *self, Selects selects, const Query *query)
{
    Rules *rules = &self->rules;
    PyObject *handed = PyList_New(0);
    for (Slot *slot = rules->slots.oldest, *next; handed && slot; slot = next) {
        next = slot->newer;
        if (!selects(slot, query))
            continue;
        if (append_new(handed, describe(rules, slot)))
            rules_hand_over(rules, slot);
        else
            Py_CLEAR(handed);
    }
    return handed;
}

/* Do so for the stream whose number is the method's argument. */
static PyObject *hand_over_from(RulesObject *self, Selects selects, PyObject *args)
{
    Query query = {0};
    if (!PyArg_ParseTuple(args, "i", &query.stream) || !binding_check(self, query.stream))
        return NULL;
    return hand_over(self, selects, &query);
}

PyObject *handover_recall(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    return hand_over(self, is_begun_change, NULL);
}

static bool has_lock_on(const Slot *slot, const Query *query)
{
    return is_clients_change(slot) && is_begun(slot) && overlaps(slot, query->start, query->end);
}

PyObject *handover_recall_range(RulesObject *self, PyObject *args)
{
    Query query = {0};
    if (!PyArg_ParseTuple(args, "KK", &query.start, &query.end))
        return NULL;
    return hand_over(self, has_lock_on, &query);
}

/* Return whether a disk operation of Python's would have to follow this request's. */
static bool is_in_the_way(const Slot *slot, const Query *query)
{
    if (!is_issued(slot) || !overlaps(slot, query->start, query->end))
        return false;
    return is_change(slot) || (query->changes && slot->stage == STAGE_ON_DISK);
}

PyObject *handover_make_way(RulesObject *self, PyObject *args)
{
    Query query = {0};
    if (!PyArg_ParseTuple(args, "KKp", &query.start, &query.end, &query.changes))
        return NULL;
    return hand_over(self, is_in_the_way, &query);
}

static bool is_leaving(const Slot *slot, const Query *Py_UNUSED(query))
{
    return slot->is_leaving;
}

PyObject *handover_take_leaving(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    return hand_over(self, is_leaving, NULL);
}

static bool is_of_stream(const Slot *slot, const Query *query)
{
    bool is_carried = slot->stage == STAGE_WAITING || is_begun(slot);
    return is_carried && slot->header.stream == query->stream;
}

PyObject *handover_take_stream(RulesObject *self, PyObject *args)
{
    return hand_over_from(self, is_of_stream, args);
}

static bool is_stuck(const Slot *slot, const Query *query)
{
    bool is_failed_read = slot->stage == STAGE_FAILED && !is_change(slot);
    return (slot->stage == STAGE_WAITING || is_failed_read) && slot->header.stream == query->stream;
}

PyObject *handover_withdraw(RulesObject *self, PyObject *args)
{
    return hand_over_from(self, is_stuck, args);
}

/* A read or a flush can simply be done again. */
static bool is_repeatable(const Slot *slot, const Query *Py_UNUSED(query))
{
    return slot->stage == STAGE_WAITING || (is_begun(slot) && !is_change(slot));
}

PyObject *handover_withdraw_all(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    return hand_over(self, is_repeatable, NULL);
}

PyObject *handover_take_results(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    Slots *slots = &self->rules.slots;
    PyObject *results = PyList_New(0);
    for (Slot *slot = slots->oldest, *next; results && slot; slot = next) {
        next = slot->newer;
        if (slot->stage != STAGE_RETURNED)
            continue;
        if (append_new(results, Py_BuildValue("ii", slot->index, slot->result)))
            slots_release(slots, slot);
        else
            Py_CLEAR(results);
    }
    return results;
}
