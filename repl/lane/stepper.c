/* The rules without sockets, ring or clock. Each event is a call, and effects come back as a list.
 *
 * The simulator and the tests use it. `Lane` gives the same rules their real events.
 */

#include "binding.h"

#include <string.h>

typedef struct {
    RulesObject base;
    /* The effects of the running call. NULL once one of them could not be added. */
    PyObject *effects;
    /* The argument of the running `answer`. */
    unsigned long long read_bytes_max;
} Stepper;

static void add_effect(Rules *rules, PyObject *effect)
{
    Stepper *self = OBJECT_OF(Stepper, base.rules, rules);
    if (!self->effects)
        Py_XDECREF(effect);
    else if (!append_new(self->effects, effect))
        Py_CLEAR(self->effects);
}

static void note_send(Rules *rules, int link, const Frame *frame)
{
    const char *payload = frame->payload ? (const char *)frame->payload : "";
    add_effect(rules, Py_BuildValue("siiKKKKIy#", "send", link, frame->type, frame->seq,
                                    frame->offset, frame->length, frame->generation, frame->flags,
                                    payload, (Py_ssize_t)frame->payload_bytes));
}

static void note_transfer(Rules *rules, Slot *slot)
{
    const char *name = is_change(slot) ? "write" : "read";
    add_effect(rules, Py_BuildValue("si", is_punch(slot) ? "punch" : name, slot->index));
}

static void note_tables(Rules *rules, Slot *slot)
{
    const Expected *expected = expected_of(rules, slot);
    add_effect(rules, Py_BuildValue("siKi", "tables", slot->index, tables_offset(expected),
                                    tables_bytes(expected)));
}

static void note_sync(Rules *rules)
{
    add_effect(rules, Py_BuildValue("(s)", "sync"));
}

static void note_reply(Rules *rules, const Slot *slot)
{
    add_effect(rules, Py_BuildValue("si", "reply", slot->index));
}

static const Effects NOTED_EFFECTS = {note_send, note_transfer, note_tables, note_sync, note_reply};

static PyObject *stepper_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    PyObject *geometry;
    if (!PyArg_ParseTuple(args, "O", &geometry))
        return NULL;
    PyObject *self = type->tp_alloc(type, 0);
    if (self && !binding_open((RulesObject *)self, geometry, &NOTED_EFFECTS))
        Py_CLEAR(self);
    return self;
}

static PyObject *tick(Stepper *self, PyObject *args)
{
    double now_s;
    if (!PyArg_ParseTuple(args, "d", &now_s))
        return NULL;
    return PyBool_FromLong(rules_tick(&self->base.rules, now_s));
}

static PyObject *admit(Stepper *self, PyObject *args)
{
    Header header = {0};
    int kind;
    if (!PyArg_ParseTuple(args, "iiIKKKK|iI", &header.stream, &kind, &header.flags, &header.id,
                          &header.offset, &header.length, &header.generation, &header.frame_type,
                          &header.frame_payload_bytes) ||
        !binding_check(&self->base, header.stream))
        return NULL;
    header.kind = (Kind)kind;
    bool is_frame_kind = kind == KIND_WRITE_FRAME || kind == KIND_SYNC_FRAME ||
                         kind == KIND_ZERO_FRAME || kind == KIND_ORDERED_FRAME ||
                         kind == KIND_URGENT_FRAME;
    if (kind < KIND_READ || kind > KIND_URGENT_FRAME || is_frame_kind != is_frame(&header))
        return PyErr_Format(PyExc_ValueError, "the stream cannot carry this");
    if (kind == KIND_WRITE_FRAME && header.frame_payload_bytes != header.length)
        return PyErr_Format(PyExc_ValueError, "the payload does not fit the range");

    const Slot *slot = rules_admit(&self->base.rules, &header);
    if (!slot)
        Py_RETURN_NONE;
    return PyLong_FromLong(slot->index);
}

/* Return the slot with this number. If it is not in use, return NULL with an exception set. */
static Slot *used_slot(Stepper *self, int index)
{
    for (Slot *slot = self->base.rules.slots.oldest; slot; slot = slot->newer) {
        if (slot->index == index)
            return slot;
    }
    PyErr_SetString(PyExc_ValueError, "this slot is free");
    return NULL;
}

static PyObject *fill(Stepper *self, PyObject *args)
{
    int index;
    const char *payload;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "iz#", &index, &payload, &count))
        return NULL;
    Slot *slot = used_slot(self, index);
    if (!slot)
        return NULL;
    if (slot->stage != STAGE_FILLING || (uint64_t)count > payload_bytes(&slot->header))
        return PyErr_Format(PyExc_ValueError, "this slot does not wait for such a payload");
    if (payload) {
        memcpy(slot->data, payload, (size_t)count);
        rules_arrived(&self->base.rules, slot);
    } else {
        slots_release(&self->base.rules.slots, slot);
    }
    Py_RETURN_NONE;
}

static PyObject *data(Stepper *self, PyObject *args)
{
    int index;
    if (!PyArg_ParseTuple(args, "i", &index))
        return NULL;
    const Slot *slot = used_slot(self, index);
    return slot ? Py_BuildValue("y#", slot->data, (Py_ssize_t)data_bytes(&slot->header)) : NULL;
}

static PyObject *decline(Stepper *self, PyObject *args)
{
    int stream, why;
    if (!PyArg_ParseTuple(args, "ii", &stream, &why) || !binding_check(&self->base, stream))
        return NULL;
    rules_decline(&self->base.rules, stream, (Decline)why);
    Py_RETURN_NONE;
}

static PyObject *ack(Stepper *self, PyObject *args)
{
    int link;
    unsigned long long applied, durable, received;
    if (!PyArg_ParseTuple(args, "iKKK", &link, &applied, &durable, &received))
        return NULL;
    if (link < 0 || link >= LINKS)
        return PyErr_Format(PyExc_ValueError, "there is no such link");
    return PyBool_FromLong(rules_on_ack(&self->base.rules, link, applied, durable, received));
}

static PyObject *transfer_ended(Stepper *self, PyObject *args)
{
    int index, result;
    const char *found = "";
    Py_ssize_t count = 0;
    if (!PyArg_ParseTuple(args, "ii|y#", &index, &result, &found, &count))
        return NULL;
    Slot *slot = index >= 0 && index < SLOTS ? &self->base.rules.slots.all[index] : NULL;
    if (!slot || !is_in_kernel(slot) || slot->has_result)
        return PyErr_Format(PyExc_ValueError, "this slot is not on the disk");
    if ((uint64_t)count > data_bytes(&slot->header))
        return PyErr_Format(PyExc_ValueError, "the data does not fit the slot");
    memcpy(slot->data, found, (size_t)count);
    rules_transfer_ended(&self->base.rules, slot, result);
    Py_RETURN_NONE;
}

static PyObject *tables_ended(Stepper *self, PyObject *args)
{
    int index, result;
    const char *found;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "iiy#", &index, &result, &found, &count))
        return NULL;
    Slot *slot = used_slot(self, index);
    if (!slot)
        return NULL;
    Expected *expected = expected_of(&self->base.rules, slot);
    if (!slot->awaits_tables || count > tables_bytes(expected))
        return PyErr_Format(PyExc_ValueError, "this slot does not wait for such tables");
    memcpy(expected->raw, found, (size_t)count);
    rules_tables_ended(&self->base.rules, slot, result);
    Py_RETURN_NONE;
}

static PyObject *sync_ended(Stepper *self, PyObject *has_succeeded)
{
    if (!self->base.rules.owns_sync)
        return PyErr_Format(PyExc_ValueError, "the lane runs no sync");
    rules_sync_ended(&self->base.rules, has_succeeded == Py_True);
    Py_RETURN_NONE;
}

static PyObject *effects_of(Stepper *self, void (*step)(Rules *rules))
{
    self->effects = PyList_New(0);
    if (self->effects)
        step(&self->base.rules);
    PyObject *effects = self->effects;
    self->effects = NULL;
    return effects;
}

static PyObject *advance(Stepper *self, PyObject *Py_UNUSED(unused))
{
    return effects_of(self, rules_advance);
}

static void answer_some(Rules *rules)
{
    rules_answer(rules, OBJECT_OF(Stepper, base.rules, rules)->read_bytes_max);
}

static PyObject *answer(Stepper *self, PyObject *args)
{
    self->read_bytes_max = UINT64_MAX;
    if (!PyArg_ParseTuple(args, "|K", &self->read_bytes_max))
        return NULL;
    return effects_of(self, answer_some);
}

static PyObject *used_slots(Stepper *self, PyObject *Py_UNUSED(unused))
{
    return PyLong_FromLong(self->base.rules.slots.used);
}

static PyObject *needs_core(Stepper *self, PyObject *Py_UNUSED(unused))
{
    return PyBool_FromLong(self->base.rules.needs_core);
}

static PyMethodDef methods[] = {
    {"tick", METHOD(tick), METH_VARARGS, NULL},
    {"admit", METHOD(admit), METH_VARARGS, NULL},
    {"fill", METHOD(fill), METH_VARARGS, NULL},
    {"data", METHOD(data), METH_VARARGS, NULL},
    {"decline", METHOD(decline), METH_VARARGS, NULL},
    {"ack", METHOD(ack), METH_VARARGS, NULL},
    {"transfer_ended", METHOD(transfer_ended), METH_VARARGS, NULL},
    {"tables_ended", METHOD(tables_ended), METH_VARARGS, NULL},
    {"sync_ended", METHOD(sync_ended), METH_O, NULL},
    {"advance", METHOD(advance), METH_NOARGS, NULL},
    {"answer", METHOD(answer), METH_VARARGS, NULL},
    {"used_slots", METHOD(used_slots), METH_NOARGS, NULL},
    {"needs_core", METHOD(needs_core), METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject stepper_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.Stepper",
    .tp_base = &rules_type,
    .tp_basicsize = sizeof(Stepper),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = stepper_new,
    .tp_methods = methods,
};
