/* Reading the core's `Grant`, and the tables that it refers to (repl/core/model/lane.py). */

#include "binding.h"
#include "fields.h"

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

static Intents intents_of(Rules *rules, uint64_t offset, uint64_t length)
{
    const Tables *tables = &OBJECT_OF(RulesObject, rules, rules)->tables;
    Intents intents = INTENTS_DURABLE;
    uint64_t last = (offset + length - 1) >> tables->region_shift;
    for (uint64_t region = offset >> tables->region_shift; region <= last; region++) {
        if (!has_number(tables->hot, region, false))
            return INTENTS_MISSING;
        if (PySet_GET_SIZE(tables->coming) && has_number(tables->coming, region, true))
            intents = INTENTS_COMING;
    }
    return intents;
}

/* Return the bytes of a page. NULL means that it has no set bit, or that Python lacks memory. */
static const uint8_t *page_of(const BitmapView *bitmap, uint64_t number)
{
    if (!PyDict_GET_SIZE(bitmap->pages))
        return NULL;
    PyObject *key = PyLong_FromUnsignedLongLong(number);
    PyObject *page = key ? PyDict_GetItemWithError(bitmap->pages, key) : NULL;
    Py_XDECREF(key);
    bool is_page = page && PyByteArray_Check(page);
    if (!is_page || (uint64_t)PyByteArray_GET_SIZE(page) < bitmap->page_bytes) {
        PyErr_Clear();
        return NULL;
    }
    return (const uint8_t *)PyByteArray_AS_STRING(page);
}

static bool has_bit(const uint8_t *page, uint64_t bit)
{
    return page && page[bit / 8] >> bit % 8 & 1;
}

static bool is_set(const BitmapView *bitmap, uint64_t block)
{
    uint64_t page_bits = bitmap->page_bytes * 8;
    return has_bit(page_of(bitmap, block / page_bits), block % page_bits);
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

static bool find_covered(Rules *rules, uint64_t first_block, int count, bool *is_covered)
{
    const BitmapView *uncovered = &OBJECT_OF(RulesObject, rules, rules)->uncovered;
    uint64_t page_bits = uncovered->page_bytes * 8;
    const uint8_t *page = NULL;
    uint64_t page_start = 0;
    bool is_any = false;
    for (int place = 0; place < count; place++) {
        uint64_t bit = (first_block + (uint64_t)place) >> (uncovered->block_shift - BLOCK_SHIFT);
        if (!place || bit - page_start >= page_bits) {
            page = page_of(uncovered, bit / page_bits);
            page_start = bit - bit % page_bits;
        }
        is_covered[place] = !has_bit(page, bit - page_start);
        is_any |= is_covered[place];
    }
    return is_any;
}

static bool has_table(Rules *rules, uint64_t extent)
{
    return is_set(&OBJECT_OF(RulesObject, rules, rules)->tabled, extent);
}

const Facts grant_facts = {
    .intents_of = intents_of,
    .is_saved = is_saved,
    .find_covered = find_covered,
    .has_table = has_table,
};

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

static bool take_link(Link *link, PyObject *source)
{
    static Field fields[] = {
        FIELD(Link, is_awaited),
        FIELD(Link, asks_for_receipts),
        FIELD(Link, waits_for_receipts),
        FIELD(Link, sent_seq),
        FIELD(Link, acked_seq),
        FIELD(Link, durable_seq),
        FIELD(Link, received_seq),
        FIELD(Link, sync_asked_seq),
        FIELD(Link, wake_acked_seq),
        FIELD(Link, wake_durable_seq),
        FIELD(Link, wake_received_seq),
        FIELDS_END,
    };
    link->is_open = source != Py_None;
    return !link->is_open || fields_take(link, fields, source);
}

static bool take_credit(Credit *credit, PyObject *source)
{
    static Field fields[] = {
        FIELD(Credit, free_bytes),
        FIELD(Credit, waiting_bytes_max),
        FIELD(Credit, aging_bytes),
        FIELDS_END,
    };
    return fields_take(credit, fields, source);
}

typedef struct {
    uint64_t number;
    PyObject *credit;
    PyObject *peer;
    PyObject *extra;
} Writes;

static bool take_writes(Grant *grant, PyObject *source)
{
    static Field fields[] = {
        FIELD(Writes, number), FIELD(Writes, credit), FIELD(Writes, peer), FIELD(Writes, extra),
        FIELDS_END,
    };
    Writes writes;
    if (source == Py_None)
        return true;
    if (!fields_take(&writes, fields, source) || !take_credit(&grant->credit, writes.credit))
        return false;
    grant->may_write = true;
    grant->number = writes.number;
    return take_link(&grant->links[0], writes.peer) && take_link(&grant->links[1], writes.extra);
}

static bool take_inbound(Inbound *inbound, PyObject *source)
{
    static Field fields[] = {
        FIELD(Inbound, link),
        FIELD(Inbound, must_wait),
        FIELD(Inbound, generation),
        FIELD(Inbound, last_seq),
        FIELD(Inbound, applied_seq),
        FIELD(Inbound, durable_seq),
        FIELD(Inbound, received_seq),
        FIELD(Inbound, sync_seq),
        FIELD(Inbound, sync_wanted_seq),
        FIELD(Inbound, wake_applied_seq),
        FIELDS_END,
    };
    if (source == Py_None)
        return true;
    if (!fields_take(inbound, fields, source))
        return false;
    if (inbound->link < 0 || inbound->link >= LINKS)
        return refuse("frames");
    inbound->is_open = true;
    return true;
}

static bool is_shift(int shift)
{
    return shift >= 0 && shift < 64;
}

/* Take the result of `Bitmap.view`. */
static bool take_bitmap(BitmapView *view, PyObject *source)
{
    if (!PyArg_Parse(source, "(O!Ki)", &PyDict_Type, &view->pages, &view->page_bytes,
                     &view->block_shift))
        return false;
    return (view->page_bytes && is_shift(view->block_shift)) || refuse("bitmaps");
}

static bool take_saved(BitmapView *view, PyObject *source)
{
    return source == Py_None || take_bitmap(view, source);
}

typedef struct {
    PyObject *uncovered;
    PyObject *tabled;
} Coverage;

static bool take_digests(RulesObject *self, PyObject *source)
{
    static Field own_fields[] = {
        FIELD(Digests, size_bytes), FIELD(Digests, has_file), FIELD(Digests, is_storing),
        FIELDS_END,
    };
    static Field version_fields[] = {
        FIELD(Version, digests_id), FIELD(Version, serial), FIELDS_END,
    };
    static Field map_fields[] = {FIELD(Coverage, uncovered), FIELD(Coverage, tabled), FIELDS_END};
    Digests *digests = &self->rules.grant.digests;
    Coverage coverage;
    if (source == Py_None)
        return true;
    if (!fields_take(digests, own_fields, source) ||
        !fields_take(&digests->version, version_fields, source) ||
        !fields_take(&coverage, map_fields, source) ||
        !take_bitmap(&self->uncovered, coverage.uncovered) ||
        !take_bitmap(&self->tabled, coverage.tabled))
        return false;
    if (!digests->version.digests_id || self->uncovered.block_shift < BLOCK_SHIFT)
        return refuse("digests");
    digests->are_checked = true;
    return true;
}

static bool take_tables(Tables *tables, PyObject *source)
{
    static Field fields[] = {
        FIELD(Tables, hot), FIELD(Tables, coming), FIELD(Tables, region_shift), FIELDS_END,
    };
    if (!fields_take(tables, fields, source))
        return false;
    bool are_tables = PyDict_Check(tables->hot) && PySet_Check(tables->coming);
    return (are_tables && is_shift(tables->region_shift)) || refuse("regions");
}

static bool take_trims(Trims *trims, PyObject *source)
{
    static Field fields[] = {FIELD(Trims, unit_bytes), FIELD(Trims, bytes_max), FIELDS_END};
    *trims = (Trims){0};
    return source == Py_None || fields_take(trims, fields, source);
}

typedef struct {
    PyObject *saved;
    uint64_t last_save;
    uint64_t next_save;
    PyObject *pins;
    PyObject *trims;
} Blocks;

static bool take_blocks(RulesObject *self, PyObject *source)
{
    static Field fields[] = {
        FIELD(Blocks, saved), FIELD(Blocks, last_save), FIELD(Blocks, next_save),
        FIELD(Blocks, pins),  FIELD(Blocks, trims),     FIELDS_END,
    };
    Grant *grant = &self->rules.grant;
    Blocks blocks;
    self->saved.pages = NULL;
    if (source == Py_None)
        return !(grant->may_write || grant->inbound.is_open) || refuse("blocks");
    if (!take_tables(&self->tables, source) || !fields_take(&blocks, fields, source))
        return false;
    if (blocks.next_save <= blocks.last_save)
        return refuse("saves");
    grant->last_save = blocks.last_save;
    grant->next_save = blocks.next_save;
    return take_saved(&self->saved, blocks.saved) && take_ranges(&grant->pins, blocks.pins) &&
           take_trims(&grant->trims, blocks.trims);
}

static bool take_syncs(Syncs *syncs, PyObject *source)
{
    static Field fields[] = {
        FIELD(Syncs, begun), FIELD(Syncs, ended),      FIELD(Syncs, is_unsynced),
        FIELD(Syncs, by),    FIELD(Syncs, wakes_core), FIELDS_END,
    };
    return fields_take(syncs, fields, source);
}

static bool take_allowance(Allowance *allowance, PyObject *source)
{
    static Field fields[] = {
        FIELD(Allowance, requests_per_s),
        FIELD(Allowance, bytes_per_s),
        FIELD(Allowance, burst_s),
        FIELD(Allowance, requests_paid_s),
        FIELD(Allowance, bytes_paid_s),
        FIELDS_END,
    };
    return fields_take(allowance, fields, source);
}

static void permit_nothing(Grant *grant)
{
    grant->may_read = false;
    grant->may_write = false;
    grant->inbound = (Inbound){0};
    grant->digests = (Digests){0};
    for (int link = 0; link < LINKS; link++)
        grant->links[link] = (Link){0};
}

/* The fields of a grant that `Grant` does not keep as they are. */
typedef struct {
    double now_s;
    PyObject *writes;
    PyObject *frames;
    PyObject *blocks;
    PyObject *syncs;
    PyObject *allowance;
    PyObject *busy;
    PyObject *digests;
} Parts;

static bool take_grant(RulesObject *self, Parts *parts, PyObject *source)
{
    static Field own_fields[] = {
        FIELD(Grant, size_bytes),   FIELD(Grant, generation), FIELD(Grant, may_read),
        FIELD(Grant, lease_ends_s), FIELD(Grant, wait_s_max), FIELDS_END,
    };
    static Field part_fields[] = {
        FIELD(Parts, now_s),  FIELD(Parts, writes),  FIELD(Parts, frames),
        FIELD(Parts, blocks), FIELD(Parts, syncs),   FIELD(Parts, allowance),
        FIELD(Parts, busy),   FIELD(Parts, digests), FIELDS_END,
    };
    Grant *grant = &self->rules.grant;
    return fields_take(grant, own_fields, source) && fields_take(parts, part_fields, source) &&
           take_writes(grant, parts->writes) && take_inbound(&grant->inbound, parts->frames) &&
           take_blocks(self, parts->blocks) && take_syncs(&grant->syncs, parts->syncs) &&
           take_allowance(&grant->allowance, parts->allowance) &&
           take_ranges(&grant->busy, parts->busy) && take_digests(self, parts->digests);
}

PyObject *grant_begin(RulesObject *self, PyObject *source)
{
    if (!binding_check(self, 0))
        return NULL;
    permit_nothing(&self->rules.grant);
    Py_XSETREF(self->grant, Py_NewRef(source));
    Parts parts;
    if (!take_grant(self, &parts, source)) {
        permit_nothing(&self->rules.grant);
        return NULL;
    }
    rules_begin_run(&self->rules, parts.now_s);
    Py_RETURN_NONE;
}

/* Return the limit that has `free_bytes` left now. Those are negative if it is exceeded. */
static uint64_t add_free(uint64_t used_bytes, int64_t free_bytes)
{
    return (uint64_t)Py_MAX((int64_t)used_bytes + free_bytes, 0);
}

typedef struct {
    uint64_t size_bytes;
    uint64_t block_bytes;
    bool may_write;
    int requests_max;
    int64_t free_bytes;
    int64_t shared_free_bytes;
} Terms;

PyObject *grant_set_client(RulesObject *self, PyObject *args)
{
    static Field fields[] = {
        FIELD(Terms, size_bytes),   FIELD(Terms, block_bytes), FIELD(Terms, may_write),
        FIELD(Terms, requests_max), FIELD(Terms, free_bytes),  FIELD(Terms, shared_free_bytes),
        FIELDS_END,
    };
    int stream;
    PyObject *source;
    Terms terms;
    if (!PyArg_ParseTuple(args, "iO", &stream, &source) || !binding_check(self, stream) ||
        !fields_take(&terms, fields, source))
        return NULL;
    if (!terms.block_bytes)
        return PyErr_Format(PyExc_ValueError, "a client's blocks need a positive size");
    Client *client = &self->rules.clients[stream];
    client->size_bytes = terms.size_bytes;
    client->block_bytes = terms.block_bytes;
    client->may_write = terms.may_write;
    client->requests_max = terms.requests_max;
    client->bytes_max = add_free(client->in_flight_bytes, terms.free_bytes);
    client->total_bytes_max = add_free(self->rules.in_flight_bytes, terms.shared_free_bytes);
    Py_RETURN_NONE;
}
