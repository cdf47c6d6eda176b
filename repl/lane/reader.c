/* The Python type `BlockReader`: the ring and the buffer that open saves share. */

#include "reader.h"

#include <sys/mman.h>

static bool open_reader(Reader *self, int file_fd)
{
    if (!ring_open(&self->ring, file_fd, false))
        return false;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS;
    void *buffer = mmap(NULL, READER_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (buffer == MAP_FAILED)
        return false;
    self->buffer = buffer;
    return true;
}

static PyObject *reader_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    int file_fd;
    if (!PyArg_ParseTuple(args, "i", &file_fd))
        return NULL;
    Reader *self = (Reader *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->ring.fd = -1;
    if (open_reader(self, file_fd))
        return (PyObject *)self;
    PyErr_SetFromErrno(PyExc_OSError);
    Py_DECREF(self);
    return NULL;
}

static void reader_dealloc(Reader *self)
{
    /* If the ring has failed, the kernel may still write to the buffer. */
    if (self->buffer && !self->ring.in_flight)
        munmap(self->buffer, READER_BYTES);
    ring_close(&self->ring);
    Py_TYPE(self)->tp_free(self);
}

/* Carry out the reads, and take the data from those that fail. Return false if none counts. */
static bool read_all(Reader *reader, Checks *checks, Read *reads, int count)
{
    Ring *ring = &reader->ring;
    /* The results of reads that a failed ring has kept must not pass for these. */
    if (ring->in_flight)
        return false;
    uint8_t *data = reader->buffer;
    for (int index = 0; index < count; index++) {
        Span span = reads[index].span;
        assert(data + span.length <= reader->buffer + READER_BYTES);
        ring_add_read(ring, data, (uint32_t)span.length, span.offset, (uint64_t)index);
        reads[index].data = data;
        data += span.length;
    }
    while (ring->in_flight) {
        if (!ring_await_all(ring))
            return false;
        while (ring_has_result(ring)) {
            uint64_t index;
            int32_t result = ring_take_tagged(ring, &index);
            if (result != (int32_t)reads[index].span.length)
                reads[index].data = NULL;
        }
    }
    reader->has_doubt |= !checks_pass(checks, false);
    return !reader->has_doubt;
}

void reader_read(Reader *reader, Checks *checks, Read *reads, int count)
{
    if (read_all(reader, checks, reads, count))
        return;
    for (int index = 0; index < count; index++)
        reads[index].data = NULL;
}

PyTypeObject reader_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.BlockReader",
    .tp_basicsize = sizeof(Reader),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = reader_new,
    .tp_dealloc = (destructor)reader_dealloc,
};
