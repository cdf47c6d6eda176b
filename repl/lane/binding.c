/* The module, and the type that has the rules. */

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
    rules->tables = tables_open();
    if (!rules->tables || !slots_open(&rules->slots)) {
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
    tables_close(self->rules.tables);
    Py_XDECREF(self->grant);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *end_epoch(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    rules_end_epoch(&self->rules);
    Py_RETURN_NONE;
}

static PyObject *free_memory(RulesObject *self, PyObject *Py_UNUSED(unused))
{
    Slots *slots = &self->rules.slots;
    if (!binding_check(self, 0))
        return NULL;
    if (slots->used)
        Py_RETURN_FALSE;
    slots_free_memory(slots);
    tables_free_memory(self->rules.tables);
    Py_RETURN_TRUE;
}

static PyMethodDef methods[] = {
    {"begin", METHOD(grant_begin), METH_O, NULL},
    {"set_client", METHOD(grant_set_client), METH_VARARGS, NULL},
    {"journal", METHOD(journal_take), METH_NOARGS, NULL},
    {"offer_preparations", METHOD(journal_offer_preparations), METH_O, NULL},
    {"outcome", METHOD(journal_outcome), METH_NOARGS, NULL},
    {"spans", METHOD(inspect_spans), METH_NOARGS, NULL},
    {"written_seq", METHOD(inspect_written_seq), METH_VARARGS, NULL},
    {"written_number", METHOD(inspect_written_number), METH_VARARGS, NULL},
    {"local_waits", METHOD(inspect_local_waits), METH_NOARGS, NULL},
    {"frames", METHOD(inspect_frames), METH_NOARGS, NULL},
    {"running", METHOD(inspect_running), METH_NOARGS, NULL},
    {"recall", METHOD(handover_recall), METH_NOARGS, NULL},
    {"recall_range", METHOD(handover_recall_range), METH_VARARGS, NULL},
    {"make_way", METHOD(handover_make_way), METH_VARARGS, NULL},
    {"take_leaving", METHOD(handover_take_leaving), METH_NOARGS, NULL},
    {"take_stream", METHOD(handover_take_stream), METH_VARARGS, NULL},
    {"withdraw", METHOD(handover_withdraw), METH_VARARGS, NULL},
    {"withdraw_all", METHOD(handover_withdraw_all), METH_NOARGS, NULL},
    {"take_results", METHOD(handover_take_results), METH_NOARGS, NULL},
    {"end_epoch", METHOD(end_epoch), METH_NOARGS, NULL},
    {"free_memory", METHOD(free_memory), METH_NOARGS, NULL},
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
        PyModule_AddType(module, &lane_type) || PyModule_AddType(module, &reader_type) ||
        PyModule_AddType(module, &additions_type) || PyModule_AddIntMacro(module, LINKS) ||
        PyModule_AddIntMacro(module, STREAMS) || PyModule_AddIntMacro(module, RANGES_MAX) ||
        PyModule_AddIntMacro(module, TRANSFER_BYTES_MAX) ||
        PyModule_AddIntMacro(module, HAS_XXHASH))
        Py_CLEAR(module);
    return module;
}
