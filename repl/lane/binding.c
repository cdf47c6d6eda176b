/* The module, and the methods with which Python sees the lane's requests and takes them over. */

#include "binding.h"

bool append_new(PyObject *list, PyObject *item)
{
    bool is_appended = item && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return is_appended;
}

static bool take_bounds(Latency *latency, PyObject *bounds)
{
    if (PyTuple_GET_SIZE(bounds) >= BUCKETS_MAX) {
        PyErr_SetString(PyExc_ValueError, "the histograms have too many buckets");
        return false;
    }
    latency->bounds = (int)PyTuple_GET_SIZE(bounds);
    for (int bucket = 0; bucket < latency->bounds; bucket++)
        latency->bounds_s[bucket] = PyFloat_AsDouble(PyTuple_GET_ITEM(bounds, bucket));
    return !PyErr_Occurred();
}

bool binding_open(RulesObject *self, PyObject *geometry, const Effects *effects)
{
    Rules *rules = &self->rules;
    int sector_bytes, frame_bytes_max;
    PyObject *bounds;
    if (!PyArg_Parse(geometry, "(iidO!)", &sector_bytes, &frame_bytes_max, &rules->pause_s,
                     &PyTuple_Type, &bounds))
        return false;
    if (sector_bytes <= 0 || frame_bytes_max <= 0) {
        PyErr_SetString(PyExc_ValueError, "a sector and a frame need a positive size");
        return false;
    }
    rules->sector_bytes = (uint64_t)sector_bytes;
    rules->frame_bytes_max = (uint64_t)frame_bytes_max;
    rules->facts = &grant_facts;
    rules->effects = effects;
    if (!take_bounds(&rules->latency, bounds))
        return false;
    if (!slots_open(&rules->slots)) {
        PyErr_SetFromErrno(PyExc_OSError);
        return false;
    }
    return true;
}

bool binding_check(const RulesObject *self, int stream)
{
    if (self->rules.slots.memory && stream >= 0 && stream < STREAMS)
        return true;
    PyErr_SetString(PyExc_ValueError, "the lane is closed, or has no such stream");
    return false;
}

static void rules_dealloc(RulesObject *self)
{
    slots_close(&self->rules.slots);
    Py_XDECREF(self->grant);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *spans(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    PyObject *found = PyList_New(0);
    for (const Slot *slot = self->rules.slots.oldest; found && slot; slot = slot->newer) {
        if (slot->header.kind != KIND_WRITE || !is_begun(slot))
            continue;
        if (!append_new(found, Py_BuildValue("KK", slot->header.offset, slot->header.length)))
            Py_CLEAR(found);
    }
    return found;
}

static PyObject *written_seq(RulesObject *self, PyObject *args)
{
    const Rules *rules = &self->rules;
    unsigned long long seq;
    if (!PyArg_ParseTuple(args, "K", &seq))
        return NULL;
    for (const Slot *slot = rules->slots.oldest; slot; slot = slot->newer) {
        bool is_written = slot->stage == STAGE_ENDED || slot->stage == STAGE_SYNCING;
        if (slot->header.kind != KIND_WRITE || !is_begun(slot) || is_written)
            continue;
        uint64_t frames = frames_for(rules, slot->header.length);
        seq = Py_MIN(seq, slot->seqs[0] ? slot->seqs[0] - frames : 0);
    }
    return PyLong_FromUnsignedLongLong(seq);
}

static PyObject *is_on_disk(RulesObject *self, PyObject *args)
{
    unsigned long long start, end;
    int changes;
    if (!PyArg_ParseTuple(args, "KKp", &start, &end, &changes))
        return NULL;
    for (const Slot *slot = self->rules.slots.oldest; slot; slot = slot->newer) {
        if (!is_begun(slot) || slot->stage == STAGE_HELD || !overlaps(slot, start, end))
            continue;
        if (is_change(slot) || (changes && slot->stage == STAGE_ON_DISK))
            Py_RETURN_TRUE;
    }
    Py_RETURN_FALSE;
}

/* Return the fields of a `Handed`. */
static PyObject *describe(const Rules *rules, const Slot *slot)
{
    const Header *header = &slot->header;
    Py_ssize_t payload_bytes = is_change(slot) ? (Py_ssize_t)header->length : 0;
    int error = slot->stage == STAGE_FAILED && slot->result < 0 ? -slot->result : 0;
    return Py_BuildValue(
        "iiiIKKKKy#diKN(KK)(NN)N", slot->index, header->stream, header->kind, header->flags,
        header->id, header->offset, header->length, header->generation, slot->data, payload_bytes,
        rules->now_s - slot->arrived_s, error, slot->number,
        PyBool_FromLong(slot->stage > STAGE_HELD), slot->seqs[0], slot->seqs[1],
        PyBool_FromLong(slot->needs_receipt[0]), PyBool_FromLong(slot->needs_receipt[1]),
        PyBool_FromLong(slot->syncs_early));
}

typedef bool (*Selects)(const Slot *slot);

/* Hand over the selected requests of one stream, or of all if `stream` is negative. */
static PyObject *hand_over(Rules *rules, int stream, Selects selects)
{
    PyObject *handed = PyList_New(0);
    for (Slot *slot = rules->slots.oldest, *next; handed && slot; slot = next) {
        next = slot->newer;
        if (!selects(slot) || (stream >= 0 && slot->header.stream != stream))
            continue;
        if (append_new(handed, describe(rules, slot)))
            rules_hand_over(rules, slot);
        else
            Py_CLEAR(handed);
    }
    return handed;
}

static bool is_begun_change(const Slot *slot)
{
    return is_change(slot) && is_begun(slot);
}

static bool is_stuck(const Slot *slot)
{
    return slot->stage == STAGE_WAITING || (slot->stage == STAGE_FAILED && !is_change(slot));
}

/* A read or a flush can simply be done again. */
static bool is_repeatable(const Slot *slot)
{
    return slot->stage == STAGE_WAITING || (is_begun(slot) && !is_change(slot));
}

static PyObject *recall(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    return hand_over(&self->rules, -1, is_begun_change);
}

static PyObject *withdraw(RulesObject *self, PyObject *args)
{
    int stream;
    if (!PyArg_ParseTuple(args, "i", &stream) || !binding_check(self, stream))
        return NULL;
    return hand_over(&self->rules, stream, is_stuck);
}

static PyObject *withdraw_all(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    return hand_over(&self->rules, -1, is_repeatable);
}

static PyObject *end_epoch(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    rules_end_epoch(&self->rules);
    Py_RETURN_NONE;
}

static PyObject *take_results(RulesObject *self, PyObject *Py_UNUSED(unused))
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

static PyMethodDef methods[] = {
    {"begin", METHOD(grant_begin), METH_O, NULL},
    {"set_client", METHOD(grant_set_client), METH_VARARGS, NULL},
    {"journal", METHOD(journal_take), METH_NOARGS, NULL},
    {"outcome", METHOD(journal_outcome), METH_NOARGS, NULL},
    {"spans", METHOD(spans), METH_NOARGS, NULL},
    {"written_seq", METHOD(written_seq), METH_VARARGS, NULL},
    {"is_on_disk", METHOD(is_on_disk), METH_VARARGS, NULL},
    {"recall", METHOD(recall), METH_NOARGS, NULL},
    {"withdraw", METHOD(withdraw), METH_VARARGS, NULL},
    {"withdraw_all", METHOD(withdraw_all), METH_NOARGS, NULL},
    {"end_epoch", METHOD(end_epoch), METH_NOARGS, NULL},
    {"take_results", METHOD(take_results), METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject rules_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.Rules",
    .tp_basicsize = sizeof(RulesObject),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_dealloc = (destructor)rules_dealloc,
    .tp_methods = methods,
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_size = -1};

PyMODINIT_FUNC PyInit__native(void)
{
    PyObject *module = PyModule_Create(&definition);
    if (!module)
        return NULL;
    if (PyModule_AddType(module, &rules_type) || PyModule_AddType(module, &stepper_type) ||
        PyModule_AddType(module, &lane_type) || PyModule_AddIntMacro(module, LINKS) ||
        PyModule_AddIntMacro(module, STREAMS) || PyModule_AddIntMacro(module, RANGES_MAX) ||
        PyModule_AddIntMacro(module, TRANSFER_BYTES_MAX))
        Py_CLEAR(module);
    return module;
}
