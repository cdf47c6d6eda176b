/* Reading the core's `Grant`, and the tables that it refers to (repl/core/model/lane.py). */

#include "binding.h"

/* Return whether a dict or a set has a number. If Python runs out of memory, return `unsure`. */
static bool has_number(PyObject *container, uint64_t number, bool unsure)
{
    PyObject *key = PyLong_FromUnsignedLongLong(number);
    int found = key ? PySequence_Contains(container, key) : -1;
    Py_XDECREF(key);
    if (found >= 0)
        return found;
    PyErr_Clear();
    return unsure;
}

static bool is_marked(Rules *rules, uint64_t offset, uint64_t length)
{
    const RulesObject *self = OBJECT_OF(RulesObject, rules, rules);
    uint64_t last = (offset + length - 1) >> self->region_shift;
    for (uint64_t region = offset >> self->region_shift; region <= last; region++) {
        if (!has_number(self->hot, region, false))
            return false;
        if (PySet_GET_SIZE(self->coming) && has_number(self->coming, region, true))
            return false;
    }
    return true;
}

static bool is_set(const BitmapView *bitmap, uint64_t block)
{
    uint64_t bit = block % (bitmap->page_bytes * 8);
    PyObject *key = PyLong_FromUnsignedLongLong(block / (bitmap->page_bytes * 8));
    PyObject *page = key ? PyDict_GetItemWithError(bitmap->pages, key) : NULL;
    Py_XDECREF(key);
    if (!page || !PyByteArray_Check(page) || (uint64_t)PyByteArray_GET_SIZE(page) <= bit / 8) {
        PyErr_Clear();
        return false;
    }
    return (uint8_t)PyByteArray_AS_STRING(page)[bit / 8] >> bit % 8 & 1;
}

static bool is_saved(Rules *rules, uint64_t offset, uint64_t length)
{
    const BitmapView *saved = &OBJECT_OF(RulesObject, rules, rules)->saved;
    if (!saved->pages)
        return true;
    uint64_t last = (offset + length - 1) >> saved->block_shift;
    for (uint64_t block = offset >> saved->block_shift; block <= last; block++) {
        if (!is_set(saved, block))
            return false;
    }
    return true;
}

const Facts grant_facts = {.is_marked = is_marked, .is_saved = is_saved};

static bool refuse(const char *what)
{
    PyErr_Format(PyExc_ValueError, "the grant has invalid %s", what);
    return false;
}

static bool take_ranges(Ranges *ranges, PyObject *list)
{
    if (!PyList_Check(list) || PyList_GET_SIZE(list) > RANGES_MAX)
        return refuse("ranges");
    ranges->count = (int)PyList_GET_SIZE(list);
    for (int index = 0; index < ranges->count; index++) {
        PyObject *fields = PyList_GET_ITEM(list, index);
        if (!PyTuple_Check(fields) || PyTuple_GET_SIZE(fields) != 3)
            return refuse("ranges");
        Range *range = &ranges->each[index];
        range->start = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(fields, 0));
        range->end = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(fields, 1));
        range->is_strict = PyTuple_GET_ITEM(fields, 2) != Py_False;
        if (PyErr_Occurred())
            return false;
        if (range->start >= range->end)
            return refuse("ranges");
    }
    return true;
}

static bool take_link(Link *link, PyObject *fields)
{
    if (fields == Py_None)
        return true;
    int is_awaited, asks, waits;
    if (!PyArg_Parse(fields, "(pppKKKKKKKK)", &is_awaited, &asks, &waits, &link->sent_seq,
                     &link->acked_seq, &link->durable_seq, &link->received_seq,
                     &link->sync_asked_seq, &link->wake_acked_seq, &link->wake_durable_seq,
                     &link->wake_received_seq))
        return false;
    link->is_open = true;
    link->is_awaited = is_awaited;
    link->asks_for_receipts = asks;
    link->waits_for_receipts = waits;
    return true;
}

static bool take_writes(Grant *grant, PyObject *fields)
{
    if (fields == Py_None)
        return true;
    PyObject *peer, *guest;
    if (!PyArg_Parse(fields, "(K(LLL)OO)", &grant->number, &grant->credit_bytes,
                     &grant->waiting_bytes_max, &grant->aging_bytes, &peer, &guest))
        return false;
    grant->may_write = true;
    return take_link(&grant->links[0], peer) && take_link(&grant->links[1], guest);
}

static bool take_inbound(Inbound *inbound, PyObject *fields)
{
    if (fields == Py_None)
        return true;
    int must_wait;
    if (!PyArg_Parse(fields, "(ipKKKKKKK)", &inbound->link, &must_wait, &inbound->generation,
                     &inbound->last_seq, &inbound->applied_seq, &inbound->durable_seq,
                     &inbound->received_seq, &inbound->sync_seq, &inbound->sync_wanted_seq))
        return false;
    if (inbound->link < 0 || inbound->link >= LINKS)
        return refuse("frames");
    inbound->is_open = true;
    inbound->must_wait = must_wait;
    return true;
}

static bool is_shift(int shift)
{
    return shift >= 0 && shift < 64;
}

static bool take_blocks(RulesObject *self, PyObject *fields)
{
    Grant *grant = &self->rules.grant;
    self->saved.pages = NULL;
    if (fields == Py_None)
        return !(grant->may_write || grant->inbound.is_open) || refuse("blocks");
    PyObject *saved, *pins;
    if (!PyArg_Parse(fields, "(O!O!iOO)", &PyDict_Type, &self->hot, &PySet_Type, &self->coming,
                     &self->region_shift, &saved, &pins))
        return false;
    if (!is_shift(self->region_shift))
        return refuse("regions");
    BitmapView *view = &self->saved;
    if (saved != Py_None) {
        if (!PyArg_Parse(saved, "(O!Ki)", &PyDict_Type, &view->pages, &view->page_bytes,
                         &view->block_shift))
            return false;
        if (!view->page_bytes || !is_shift(view->block_shift))
            return refuse("saved blocks");
    }
    return take_ranges(&grant->pins, pins);
}

static bool take_syncs(Syncs *syncs, PyObject *fields)
{
    int is_unsynced, by, wakes_core;
    if (!PyArg_Parse(fields, "(KKpip)", &syncs->begun, &syncs->ended, &is_unsynced, &by,
                     &wakes_core))
        return false;
    syncs->is_unsynced = is_unsynced;
    syncs->by = (SyncBy)by;
    syncs->wakes_core = wakes_core;
    return true;
}

static void permit_nothing(Grant *grant)
{
    grant->may_read = false;
    grant->may_write = false;
    grant->inbound = (Inbound){0};
    for (int link = 0; link < LINKS; link++)
        grant->links[link] = (Link){0};
}

PyObject *grant_begin(RulesObject *self, PyObject *fields)
{
    Grant *grant = &self->rules.grant;
    if (!binding_check(self, 0))
        return NULL;
    permit_nothing(grant);
    Py_XSETREF(self->grant, Py_NewRef(fields));

    double now_s;
    int may_read;
    PyObject *writes, *frames, *blocks, *syncs, *busy;
    if (!PyArg_Parse(fields, "(dKKpdOOOOO)", &now_s, &grant->size_bytes, &grant->generation,
                     &may_read, &grant->lease_ends_s, &writes, &frames, &blocks, &syncs, &busy))
        return NULL;
    grant->may_read = may_read;
    if (!take_writes(grant, writes) || !take_inbound(&grant->inbound, frames) ||
        !take_blocks(self, blocks) || !take_syncs(&grant->syncs, syncs) ||
        !take_ranges(&grant->busy, busy)) {
        permit_nothing(grant);
        return NULL;
    }
    rules_begin_run(&self->rules, now_s);
    Py_RETURN_NONE;
}

/* Return the limit that has `free_bytes` left now. Those are negative if it is exceeded. */
static uint64_t add_free(uint64_t used_bytes, long long free_bytes)
{
    return (uint64_t)Py_MAX((long long)used_bytes + free_bytes, 0);
}

PyObject *grant_set_client(RulesObject *self, PyObject *args)
{
    int stream, may_write, requests_max;
    unsigned long long size_bytes;
    long long free_bytes, shared_free_bytes;
    if (!PyArg_ParseTuple(args, "iKpiLL", &stream, &size_bytes, &may_write, &requests_max,
                          &free_bytes, &shared_free_bytes) ||
        !binding_check(self, stream))
        return NULL;
    Client *client = &self->rules.clients[stream];
    client->size_bytes = size_bytes;
    client->may_write = may_write;
    client->requests_max = requests_max;
    client->bytes_max = add_free(client->in_flight_bytes, free_bytes);
    client->total_bytes_max = add_free(self->rules.in_flight_bytes, shared_free_bytes);
    Py_RETURN_NONE;
}
