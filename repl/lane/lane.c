/* The Python type `Lane`: its life, and the sockets that Python lends to it. */

#include "lane.h"

#include <poll.h>
#include <string.h>

enum { CLOSE_POLL_MS = 10 };

static PyObject *lane_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    Lane *self = (Lane *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->ring.fd = -1;
    self->checks.writeback_fd = -1;
    PyObject *geometry, *judge_reads, *judge_sync, *prepare;
    int file_fd, uses_threads;
    bool is_open = PyArg_ParseTuple(args, "Oipiw*OOO", &geometry, &file_fd, &uses_threads,
                                    &self->loop_fd, &self->loop_news, &judge_reads, &judge_sync,
                                    &prepare) &&
                   frames_open() && binding_open(&self->base, geometry, &lane_effects);
    if (is_open && self->loop_news.len < 2) {
        PyErr_SetString(PyExc_ValueError, "the event loop's flags need two bytes");
        is_open = false;
    }
    if (is_open && !ring_open(&self->ring, file_fd, uses_threads)) {
        PyErr_SetFromErrno(PyExc_OSError);
        is_open = false;
    }
    if (!is_open) {
        Py_DECREF(self);
        return NULL;
    }
    self->judge_reads = Py_NewRef(judge_reads);
    self->judge_sync = Py_NewRef(judge_sync);
    self->prepare = Py_NewRef(prepare);
    return (PyObject *)self;
}

/* Wait until the kernel is done with the slots. The results are of no use any more. */
static void drain(Ring *ring)
{
    while (ring->in_flight > ring->unsubmitted) {
        if (ring_has_result(ring))
            ring_take_result(ring);
        else
            poll(&(struct pollfd){.fd = ring->fd, .events = POLLIN}, 1, CLOSE_POLL_MS);
    }
}

static PyObject *lane_close(Lane *self, PyObject *Py_UNUSED(unused))
{
    Py_BEGIN_ALLOW_THREADS
    drain(&self->ring);
    Py_END_ALLOW_THREADS
    ring_close(&self->ring);
    while (self->open_count) {
        Stream *stream = self->open[--self->open_count];
        self->streams[stream->index] = NULL;
        stream_free(stream);
    }
    slots_close(&self->base.rules.slots);
    tables_close(self->base.rules.tables);
    self->base.rules.tables = NULL;
    PyBuffer_Release(&self->loop_news);
    Py_CLEAR(self->judge_reads);
    Py_CLEAR(self->judge_sync);
    Py_CLEAR(self->prepare);
    Py_RETURN_NONE;
}

static void lane_dealloc(Lane *self)
{
    Py_DECREF(lane_close(self, NULL));
    rules_type.tp_dealloc((PyObject *)self);
}

static PyObject *lane_fileno(Lane *self, PyObject *Py_UNUSED(unused))
{
    return PyLong_FromLong(self->ring.fd);
}

static PyObject *set_checks(Lane *self, PyObject *fields)
{
    if (!checks_take(&self->checks, fields))
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *set_digest_file(Lane *self, PyObject *args)
{
    int fd, uses_threads;
    if (!PyArg_ParseTuple(args, "ip", &fd, &uses_threads))
        return NULL;
    self->ring.tables_fd = fd;
    self->ring.tables_use_threads = uses_threads;
    Py_RETURN_NONE;
}

static Stream *find_stream(Lane *self, int index)
{
    if (!binding_check(&self->base, index))
        return NULL;
    if (!self->streams[index])
        PyErr_SetString(PyExc_ValueError, "the stream is not open");
    return self->streams[index];
}

static PyObject *open_stream(Lane *self, PyObject *args)
{
    int index, fd, speaks;
    PyObject *tls;
    if (!PyArg_ParseTuple(args, "iiiO", &index, &fd, &speaks, &tls) ||
        !binding_check(&self->base, index))
        return NULL;
    if (self->streams[index] || (speaks == SPEAKS_FRAMES) != (index < LINKS))
        return PyErr_Format(PyExc_ValueError, "the stream is open, or is not for this protocol");
    Stream *stream = stream_new(index, fd, (Speaks)speaks, tls);
    if (!stream)
        return NULL;
    self->streams[index] = stream;
    self->open[self->open_count++] = stream;
    Py_RETURN_NONE;
}

static PyObject *close_stream(Lane *self, PyObject *args)
{
    int index;
    Stream *stream = PyArg_ParseTuple(args, "i", &index) ? find_stream(self, index) : NULL;
    if (!stream)
        return NULL;
    if (stream->filling || self->base.rules.clients[index].in_flight)
        return PyErr_Format(PyExc_ValueError, "the stream still has requests in the lane");
    int position = 0;
    while (self->open[position] != stream)
        position++;
    self->open[position] = self->open[--self->open_count];
    self->streams[index] = NULL;
    stream_free(stream);
    Py_RETURN_NONE;
}

static PyObject *give_input(Lane *self, PyObject *args)
{
    int index;
    const char *bytes;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "iy#", &index, &bytes, &count))
        return NULL;
    Stream *stream = find_stream(self, index);
    if (!stream)
        return NULL;
    if (stream->may_receive || count > INPUT_BYTES)
        return PyErr_Format(PyExc_ValueError, "the lane has this input already, or it is too long");
    memcpy(stream->input, bytes, (size_t)count);
    stream->start = 0;
    stream->end = (size_t)count;
    stream->may_receive = true;
    stream->expects_large = false;
    stream->tls.may_have_more = stream->tls.decrypt != NULL;
    Py_RETURN_NONE;
}

static PyObject *take_input(Lane *self, PyObject *args)
{
    int index;
    Stream *stream = PyArg_ParseTuple(args, "i", &index) ? find_stream(self, index) : NULL;
    if (!stream)
        return NULL;
    stream->may_receive = false;
    return stream_take_input(stream, &self->base.rules.slots);
}

/* Return the fields of a `Traffic`, and begin to count anew. */
static PyObject *take_traffic(const Lane *self, Stream *stream)
{
    const Client *client = &self->base.rules.clients[stream->index];
    PyObject *traffic = Py_BuildValue(
        "iiKKKKKKOOONNN", stream->index, client->in_flight, client->in_flight_bytes,
        stream->requests, stream->read_bytes, stream->written_bytes, stream->received_bytes,
        stream->sent_bytes, stream->unsent ? stream->unsent : Py_None,
        stream->unsent_ciphertext ? stream->unsent_ciphertext : Py_None,
        stream->error ? stream->error : Py_None,
        PyBool_FromLong(stream->end > stream->start || stream->tls.may_have_more),
        PyBool_FromLong(stream->is_starved), PyBool_FromLong(stream->filling != NULL));
    stream->requests = 0;
    stream->read_bytes = 0;
    stream->written_bytes = 0;
    stream->received_bytes = 0;
    stream->sent_bytes = 0;
    Py_CLEAR(stream->unsent);
    Py_CLEAR(stream->unsent_ciphertext);
    Py_CLEAR(stream->error);
    stream->has_ended = false;
    return traffic;
}

/* Return whether each link of the grant has a stream, to which the rules can send. */
static bool has_links(const Lane *self)
{
    const Grant *grant = &self->base.rules.grant;
    for (int link = 0; link < LINKS; link++) {
        bool is_inbound = grant->inbound.is_open && grant->inbound.link == link;
        if ((grant->links[link].is_open || is_inbound) && !self->streams[link])
            return false;
    }
    return true;
}

static PyObject *run(Lane *self, PyObject *args)
{
    double duration_s;
    int may_spin;
    unsigned long long may_send, muted;
    if (!PyArg_ParseTuple(args, "dpKK", &duration_s, &may_spin, &may_send, &muted) ||
        !binding_check(&self->base, 0))
        return NULL;
    if (!has_links(self))
        return PyErr_Format(PyExc_ValueError, "a link of the grant has no stream");
    for (int index = 0; index < self->open_count; index++) {
        Stream *stream = self->open[index];
        stream->may_send = may_send >> stream->index & 1;
        stream->is_muted = muted >> stream->index & 1;
    }
    self->spin.is_allowed = may_spin;
    self->spin.spun_s = 0;
    if (!lane_run(self, duration_s))
        return NULL;

    PyObject *traffic = PyList_New(0);
    for (int index = 0; traffic && index < self->open_count; index++) {
        if (!append_new(traffic, take_traffic(self, self->open[index])))
            Py_CLEAR(traffic);
    }
    return Py_BuildValue("NdI", traffic, self->spin.spun_s, self->ring.unsubmitted);
}

static PyMethodDef methods[] = {
    {"close", METHOD(lane_close), METH_NOARGS, NULL},
    {"fileno", METHOD(lane_fileno), METH_NOARGS, NULL},
    {"set_checks", METHOD(set_checks), METH_O, NULL},
    {"set_digest_file", METHOD(set_digest_file), METH_VARARGS, NULL},
    {"open_stream", METHOD(open_stream), METH_VARARGS, NULL},
    {"close_stream", METHOD(close_stream), METH_VARARGS, NULL},
    {"give_input", METHOD(give_input), METH_VARARGS, NULL},
    {"take_input", METHOD(take_input), METH_VARARGS, NULL},
    {"run", METHOD(run), METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

PyTypeObject lane_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.Lane",
    .tp_base = &rules_type,
    .tp_basicsize = sizeof(Lane),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = lane_new,
    .tp_dealloc = (destructor)lane_dealloc,
    .tp_methods = methods,
};
