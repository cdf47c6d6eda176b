/* What Python sees of the requests that stay in the lane. None of this changes anything. */

#include "binding.h"

static bool is_begun_write(const Slot *slot)
{
    return is_clients_change(slot) && is_begun(slot);
}

/* Return whether a client's write has begun, and is not in the local backing. */
static bool is_unwritten(const Slot *slot)
{
    bool is_written = slot->stage == STAGE_ENDED || slot->stage == STAGE_SYNCING;
    return is_begun_write(slot) && !is_written;
}

PyObject *inspect_spans(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    PyObject *found = PyList_New(0);
    for (const Slot *slot = self->rules.slots.oldest; found && slot; slot = slot->newer) {
        if (!is_begun_write(slot))
            continue;
        if (!append_new(found, Py_BuildValue("KK", slot->header.offset, slot->header.length)))
            Py_CLEAR(found);
    }
    return found;
}

PyObject *inspect_written_seq(RulesObject *self, PyObject *args)
{
    const Rules *rules = &self->rules;
    unsigned long long seq;
    if (!PyArg_ParseTuple(args, "K", &seq))
        return NULL;
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        if (!is_unwritten(slot))
            continue;
        uint64_t frames = frames_for(rules, slot->header.length);
        seq = Py_MIN(seq, slot->seqs[0] ? slot->seqs[0] - frames : 0);
    }
    return PyLong_FromUnsignedLongLong(seq);
}

PyObject *inspect_written_number(RulesObject *self, PyObject *args)
{
    unsigned long long number;
    if (!PyArg_ParseTuple(args, "K", &number))
        return NULL;
    for (const Slot *slot = self->rules.slots.oldest; slot; slot = slot->newer) {
        if (is_unwritten(slot))
            number = Py_MIN(number, slot->number - 1);
    }
    return PyLong_FromUnsignedLongLong(number);
}

PyObject *inspect_local_waits(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    const Rules *rules = &self->rules;
    long count = 0;
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer)
        count += is_unwritten(slot) && rules_has_receipts(rules, slot);
    return PyLong_FromLong(count);
}

PyObject *inspect_frames(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    uint64_t first_seq = 0;
    uint64_t last_seq = 0;
    /* Frames begin in the order of their slots. */
    for (const Slot *slot = self->rules.slots.oldest; slot; slot = slot->newer) {
        if (!is_frame(&slot->header) || !is_begun(slot))
            continue;
        last_seq = slot->header.id;
        if (!first_seq)
            first_seq = last_seq;
    }
    return Py_BuildValue("KK", first_seq, last_seq);
}

PyObject *inspect_running(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    PyObject *found = PyList_New(0);
    for (const Slot *slot = self->rules.slots.oldest; found && slot; slot = slot->newer) {
        if (!is_in_kernel(slot))
            continue;
        if (!append_new(found, Py_BuildValue("KN", slot->serial, PyBool_FromLong(is_change(slot)))))
            Py_CLEAR(found);
    }
    return found;
}
