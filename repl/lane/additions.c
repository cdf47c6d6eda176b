/* The Python type `Additions`: the blocks of an open save, on their way between two threads.
 *
 * The snapshots' thread reports a batch, waits for the next and reads it in one call without the
 * GIL. So it and the lane do not take turns at the GIL while a write waits for both.
 */

#include "reader.h"

#include <pthread.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/eventfd.h>
#include <time.h>

/* Each slot asks once, and may ask again when a save has ended. */
enum { QUEUED_MAX = 2 * SLOTS };

typedef struct {
    Span span;
    /* It is the last of its addition. */
    bool is_last;
} Queued;

typedef struct {
    PyObject_HEAD
    Reader *reader;
    Checks checks;
    double linger_s;
    int wake_fd;
    Py_buffer flag;
    /* Under the GIL: the covers of each queued addition, and the blocks that are durable. */
    PyObject *covers;
    PyObject *saved;
    /* The number of the read that is running, or 0. */
    atomic_ulong running_read;
    unsigned long reads;

    pthread_mutex_t lock;
    pthread_cond_t has_news;
    Queued queued[QUEUED_MAX];
    int count;
    bool is_closed;
} Additions;

/* Whole additions that fit the reader's buffer together. */
typedef struct {
    Read reads[READS_MAX];
    int count;
    int additions;
} Batch;

static PyObject *additions_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    Additions *self = (Additions *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    pthread_mutex_init(&self->lock, NULL);
    pthread_condattr_t attributes;
    pthread_condattr_init(&attributes);
    pthread_condattr_setclock(&attributes, CLOCK_MONOTONIC);
    pthread_cond_init(&self->has_news, &attributes);
    pthread_condattr_destroy(&attributes);

    PyObject *reader, *checks;
    if (PyArg_ParseTuple(args, "O!Odiw*", &reader_type, &reader, &checks, &self->linger_s,
                         &self->wake_fd, &self->flag) &&
        checks_take(&self->checks, checks)) {
        self->reader = (Reader *)Py_NewRef(reader);
        self->covers = PyList_New(0);
        self->saved = self->covers ? PyList_New(0) : NULL;
    }
    if (self->saved && self->flag.len > 0)
        return (PyObject *)self;
    if (self->saved)
        PyErr_SetString(PyExc_ValueError, "the flag needs a byte");
    Py_DECREF(self);
    return NULL;
}

static void additions_dealloc(Additions *self)
{
    pthread_cond_destroy(&self->has_news);
    pthread_mutex_destroy(&self->lock);
    PyBuffer_Release(&self->flag);
    Py_XDECREF(self->reader);
    Py_XDECREF(self->covers);
    Py_XDECREF(self->saved);
    Py_TYPE(self)->tp_free(self);
}

/* On the event loop's thread. */

/* Convert an addition. Return 0 if it is not for the reader, and -1 with an exception set. */
static int take_spans(PyObject *blocks, Queued *spans)
{
    Py_ssize_t count = PyList_GET_SIZE(blocks);
    uint64_t free_bytes = READER_BYTES;
    for (Py_ssize_t index = 0; index < count; index++) {
        unsigned long long offset, length;
        if (!PyArg_Parse(PyList_GET_ITEM(blocks, index), "(KK)", &offset, &length))
            return -1;
        if (offset % BLOCK_BYTES || length % BLOCK_BYTES || !length || length > free_bytes)
            return 0;
        free_bytes -= length;
        spans[index] = (Queued){{offset, length}, index == count - 1};
    }
    return (int)count;
}

static PyObject *add(Additions *self, PyObject *args)
{
    PyObject *blocks, *covers;
    if (!PyArg_ParseTuple(args, "O!O!", &PyList_Type, &blocks, &PyTuple_Type, &covers))
        return NULL;
    Queued spans[READS_MAX];
    int count = take_spans(blocks, spans);
    if (count < 0)
        return NULL;
    /* Only this thread makes the queue longer. */
    pthread_mutex_lock(&self->lock);
    bool has_space = !self->is_closed && self->count + count <= QUEUED_MAX;
    pthread_mutex_unlock(&self->lock);
    if (!count || !has_space)
        Py_RETURN_FALSE;
    if (PyList_Append(self->covers, covers))
        return NULL;
    pthread_mutex_lock(&self->lock);
    memcpy(self->queued + self->count, spans, (size_t)count * sizeof *spans);
    self->count += count;
    pthread_mutex_unlock(&self->lock);
    pthread_cond_signal(&self->has_news);
    Py_RETURN_TRUE;
}

static PyObject *additions_close(Additions *self, PyObject *Py_UNUSED(unused))
{
    pthread_mutex_lock(&self->lock);
    self->is_closed = true;
    pthread_mutex_unlock(&self->lock);
    pthread_cond_signal(&self->has_news);
    Py_RETURN_NONE;
}

static PyObject *take_saved(Additions *self, PyObject *Py_UNUSED(unused))
{
    PyObject *empty = PyList_New(0);
    if (!empty)
        return NULL;
    PyObject *saved = self->saved;
    self->saved = empty;
    return saved;
}

static PyObject *running_read(Additions *self, PyObject *Py_UNUSED(unused))
{
    return PyLong_FromUnsignedLong(self->running_read);
}

/* On the snapshots' thread. */

/* Wait for an addition, with the lock held. If none comes in time, take no later one. */
static void await_addition(Additions *self)
{
    struct timespec until;
    clock_gettime(CLOCK_MONOTONIC, &until);
    long long until_ns = until.tv_nsec + (long long)(self->linger_s * 1e9);
    until.tv_sec += until_ns / 1000000000;
    until.tv_nsec = until_ns % 1000000000;
    while (!self->count && !self->is_closed) {
        if (pthread_cond_timedwait(&self->has_news, &self->lock, &until) && !self->count)
            self->is_closed = true;
    }
}

/* Move the oldest additions from the queue into a batch, with the lock held. */
static void fill_batch(Additions *self, Batch *batch)
{
    uint64_t size_bytes = 0;
    batch->count = 0;
    batch->additions = 0;
    for (int index = 0; index < self->count; index++) {
        size_bytes += self->queued[index].span.length;
        if (size_bytes > READER_BYTES)
            break;
        batch->reads[index].span = self->queued[index].span;
        if (self->queued[index].is_last) {
            batch->count = index + 1;
            batch->additions++;
        }
    }
    self->count -= batch->count;
    memmove(self->queued, self->queued + batch->count, (size_t)self->count * sizeof(Queued));
}

static void read_next_batch(Additions *self, Batch *batch)
{
    pthread_mutex_lock(&self->lock);
    await_addition(self);
    fill_batch(self, batch);
    pthread_mutex_unlock(&self->lock);
    if (!batch->count)
        return;
    self->running_read = ++self->reads;
    reader_read(self->reader, &self->checks, batch->reads, batch->count);
    self->running_read = 0;
}

/* Remove the covers of the oldest additions, and return them as one list. */
static PyObject *take_covers(Additions *self, int additions)
{
    PyObject *covers = PyList_New(0);
    for (int index = 0; covers && index < additions; index++) {
        PyObject *own = PyList_GET_ITEM(self->covers, index);
        if (PyTuple_GET_SIZE(own) && PyList_SetSlice(covers, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, own))
            Py_CLEAR(covers);
    }
    if (covers && PyList_SetSlice(self->covers, 0, additions, NULL))
        Py_CLEAR(covers);
    return covers;
}

static bool list_read(const Read *read, PyObject *blocks, PyObject *pieces, PyObject *failed)
{
    Span span = read->span;
    if (!append_new(blocks, Py_BuildValue("KK", span.offset, span.length)))
        return false;
    if (!read->data)
        return append_new(failed, Py_BuildValue("KK", span.offset, span.length));
    uint64_t first = span.offset / BLOCK_BYTES;
    return append_new(pieces, Py_BuildValue("Ky#", first, read->data, (Py_ssize_t)span.length));
}

/* Return the fields of a `Batch`. */
static PyObject *describe(Additions *self, const Batch *batch)
{
    PyObject *fields = Py_BuildValue("[][][]N", take_covers(self, batch->additions));
    for (int index = 0; fields && index < batch->count; index++) {
        PyObject *const *lists = PySequence_Fast_ITEMS(fields);
        if (!list_read(&batch->reads[index], lists[0], lists[1], lists[2]))
            Py_CLEAR(fields);
    }
    return fields;
}

static PyObject *take(Additions *self, PyObject *saved)
{
    Py_ssize_t before = PyList_GET_SIZE(self->saved);
    if (PyList_SetSlice(self->saved, before, before, saved))
        return NULL;
    bool has_saved = PyList_GET_SIZE(self->saved) > before;
    if (has_saved)
        *(uint8_t *)self->flag.buf = 1;
    Batch batch;
    Py_BEGIN_ALLOW_THREADS
    if (has_saved)
        eventfd_write(self->wake_fd, 1);
    read_next_batch(self, &batch);
    Py_END_ALLOW_THREADS
    if (!batch.count)
        Py_RETURN_NONE;
    return describe(self, &batch);
}

static PyMethodDef methods[] = {
    {"add", METHOD(add), METH_VARARGS, NULL},
    {"close", METHOD(additions_close), METH_NOARGS, NULL},
    {"take_saved", METHOD(take_saved), METH_NOARGS, NULL},
    {"running_read", METHOD(running_read), METH_NOARGS, NULL},
    {"take", METHOD(take), METH_O, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject additions_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.Additions",
    .tp_basicsize = sizeof(Additions),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = additions_new,
    .tp_dealloc = (destructor)additions_dealloc,
    .tp_methods = methods,
};
