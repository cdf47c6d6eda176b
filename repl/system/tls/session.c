/* A TLS session, through the same objects of Python's `ssl` module that `TlsSocket` uses.
 *
 * So C and Python share one session, and the build needs no headers of OpenSSL. For a small record,
 * the calls cost more than the cipher. So they look up no method and make no view of the memory.
 */

#include "session.h"

#include <errno.h>
#include <stdint.h>
#include <sys/socket.h>

enum {
    /* As in stream.py, which gives the reason. */
    RECEIVE_BYTES = 112 << 10,
    /* The least that TLS 1.3 adds to a record: a header, the content's type, and the tag. */
    RECORD_OVERHEAD_BYTES = 5 + 1 + 16,
    FULL_RECORD_BYTES = TLS_RECORD_BYTES + RECORD_OVERHEAD_BYTES,
};

/* Only one thread of a process uses sessions, so they all can share these. */
static uint8_t scratch[RECEIVE_BYTES];
static PyObject *want_read_error;
static PyObject *pending_name;
static PyObject *record_bytes;
/* The object through which a call sees `shown`. That is empty outside the call. */
static PyObject *view;
static struct iovec shown;

static int get_shown(PyObject *self, Py_buffer *buffer, int flags)
{
    return PyBuffer_FillInfo(buffer, self, shown.iov_base, (Py_ssize_t)shown.iov_len, 0, flags);
}

static PyTypeObject view_type = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "repl.lane._native.View",
    .tp_basicsize = sizeof(PyObject),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_as_buffer = &(PyBufferProcs){.bf_getbuffer = get_shown},
};

static bool make_shared_objects(void)
{
    PyObject *ssl = PyType_Ready(&view_type) ? NULL : PyImport_ImportModule("ssl");
    view = ssl ? PyType_GenericAlloc(&view_type, 0) : NULL;
    pending_name = view ? PyUnicode_InternFromString("pending") : NULL;
    record_bytes = pending_name ? PyLong_FromLong(TLS_RECORD_BYTES) : NULL;
    want_read_error = record_bytes ? PyObject_GetAttrString(ssl, "SSLWantReadError") : NULL;
    Py_XDECREF(ssl);
    return want_read_error != NULL;
}

bool tls_open(Tls *tls, PyObject *objects)
{
    if (!want_read_error && !make_shared_objects())
        return false;
    if (!PyArg_Parse(objects, "(OOOOO)", &tls->decrypt, &tls->encrypt, &tls->received, &tls->feed,
                     &tls->drain))
        return false;
    Py_INCREF(tls->decrypt);
    Py_INCREF(tls->encrypt);
    Py_INCREF(tls->received);
    Py_INCREF(tls->feed);
    Py_INCREF(tls->drain);
    return true;
}

void tls_close(Tls *tls)
{
    Py_CLEAR(tls->decrypt);
    Py_CLEAR(tls->encrypt);
    Py_CLEAR(tls->received);
    Py_CLEAR(tls->feed);
    Py_CLEAR(tls->drain);
}

/* Consume the result of a call that returns a count. Return -1 after an exception. */
static Py_ssize_t count_of(PyObject *result)
{
    Py_ssize_t count = result ? PyLong_AsSsize_t(result) : -1;
    Py_XDECREF(result);
    return count;
}

/* Call a method with a range of memory as its last argument, after `first` unless that is NULL. */
static PyObject *call_with(PyObject *method, PyObject *first, void *bytes, size_t count)
{
    PyObject *arguments[] = {first, view};
    shown = (struct iovec){bytes, count};
    PyObject *result = PyObject_Vectorcall(method, arguments + !first, first ? 2 : 1, NULL);
    shown.iov_len = 0;
    return result;
}

/* One call of `tls_receive`. The bytes of `space` from `used` on are free. */
typedef struct {
    Tls *tls;
    const struct iovec *space;
    const struct iovec *end;
    size_t used;
    size_t total;
    bool has_ended;
} Reading;

/* Decrypt at most one record, and note what is left. Return whether to read on: the session has
 * `waiting_bytes_min` of ciphertext, or may have the rest of this record.
 */
static bool decrypt_once(Reading *reading, Py_ssize_t waiting_bytes_min)
{
    Tls *tls = reading->tls;
    size_t fresh_bytes = tls->fresh_bytes;
    tls->fresh_bytes = 0;
    tls->is_empty = false;
    tls->may_have_more = false;
    uint8_t *into = (uint8_t *)reading->space->iov_base + reading->used;
    size_t space_bytes = reading->space->iov_len - reading->used;
    PyObject *result = call_with(tls->decrypt, record_bytes, into, space_bytes);
    if (!result && PyErr_ExceptionMatches(want_read_error)) {
        PyErr_Clear();
        return false;
    }
    Py_ssize_t count = count_of(result);
    if (count <= 0) {
        reading->has_ended = true;
        return false;
    }
    reading->used += (size_t)count;
    reading->total += (size_t)count;

    /* Asking saves the exception of a read that finds nothing. A lone record saves the question. */
    Py_ssize_t waiting_bytes;
    if ((size_t)count + RECORD_OVERHEAD_BYTES == fresh_bytes)
        waiting_bytes = 0;
    else if ((size_t)count == space_bytes)
        waiting_bytes = waiting_bytes_min;
    else
        waiting_bytes = count_of(PyObject_GetAttr(tls->received, pending_name));
    reading->has_ended = waiting_bytes < 0;
    tls->is_empty = waiting_bytes == 0;
    tls->may_have_more = waiting_bytes > 0;
    return waiting_bytes >= waiting_bytes_min;
}

/* Move on to the first space that is not full, and return whether there is one. */
static bool find_space(Reading *reading)
{
    while (reading->space < reading->end && reading->used == reading->space->iov_len) {
        reading->space++;
        reading->used = 0;
    }
    return reading->space < reading->end;
}

/* Read a record, and more while the session has that much ciphertext. Return whether any came. */
static bool decrypt(Reading *reading, Py_ssize_t waiting_bytes_min)
{
    size_t total_before = reading->total;
    while (find_space(reading) && decrypt_once(reading, waiting_bytes_min))
        continue;
    return reading->total > total_before;
}

/* Give the session what has arrived, and return its size. */
static size_t receive(Reading *reading, int fd)
{
    Tls *tls = reading->tls;
    ssize_t got = recv(fd, scratch, RECEIVE_BYTES, 0);
    /* The session may hold records from before the end. The next call finds that end again. */
    if (got <= 0 && reading->total)
        return 0;
    if (got < 0 && (errno == EAGAIN || errno == EINTR))
        return 0;
    if (got < 0)
        PyErr_SetFromErrno(PyExc_OSError);
    if (got <= 0 || count_of(call_with(tls->feed, NULL, scratch, (size_t)got)) < 0) {
        reading->has_ended = true;
        return 0;
    }
    tls->fresh_bytes = tls->is_empty ? (size_t)got : 0;
    tls->may_have_more = true;
    return (size_t)got;
}

/* Receive and decrypt in turns, for as long as each receive is a full one. */
static void decrypt_burst(Reading *reading, int fd)
{
    size_t got = receive(reading, fd);
    while (got == RECEIVE_BYTES) {
        /* The read of a record that is cut off would only cost an exception. */
        if (!decrypt(reading, FULL_RECORD_BYTES) || reading->has_ended || !find_space(reading))
            return;
        got = receive(reading, fd);
    }
    if (reading->tls->may_have_more && !reading->has_ended)
        decrypt(reading, 1);
}

size_t tls_receive(Tls *tls, int fd, const struct iovec *spaces, int count, bool *has_ended)
{
    Reading reading = {.tls = tls, .space = spaces, .end = spaces + count};
    if (tls->may_have_more)
        decrypt(&reading, 1);
    if (!reading.total && !reading.has_ended)
        decrypt_burst(&reading, fd);
    *has_ended |= reading.has_ended;
    return reading.total;
}

bool tls_encrypt(const Tls *tls, struct iovec plaintext)
{
    PyObject *result = call_with(tls->encrypt, NULL, plaintext.iov_base, plaintext.iov_len);
    Py_ssize_t taken = count_of(result);
    if (taken >= 0 && (size_t)taken != plaintext.iov_len)
        PyErr_SetString(PyExc_OSError, "TLS has taken only a part of the data");
    return (size_t)taken == plaintext.iov_len;
}
