/* TLS on a socket, through the same objects of Python's `ssl` module that `TlsSocket` uses.
 *
 * So both paths share one session, and the build needs no headers of OpenSSL. For a small record,
 * the calls cost more than the cipher. So they look up no method and make no view of the memory.
 */

#include "stream.h"

#include <string.h>
#include <sys/socket.h>

enum {
    /* A round receives once, so this is more than in `TlsSocket`. */
    RECEIVE_BYTES = 256 << 10,
    /* As in repl/system/tls/stream.py, which gives the reasons. */
    ENCRYPT_BYTES_MAX = 112 << 10,
    RECORD_BYTES = 16 << 10,
    /* The least that TLS 1.3 adds to a record: a header, the content's type, and the tag. */
    RECORD_OVERHEAD_BYTES = 5 + 1 + 16,
};

/* Only the thread of the event loop runs lanes, so all sessions of a process can share these. */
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
    record_bytes = pending_name ? PyLong_FromLong(RECORD_BYTES) : NULL;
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

/* Consume the result of a call that returns a count. An exception ends the connection. */
static size_t count_of(Stream *stream, PyObject *result)
{
    Py_ssize_t count = result ? PyLong_AsSsize_t(result) : -1;
    Py_XDECREF(result);
    if (count >= 0)
        return (size_t)count;
    stream_fail(stream);
    return 0;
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

/* Decrypt at most one record, and note what is left. Return 0 if no whole one is there. */
static size_t decrypt_once(Stream *stream, uint8_t *into, size_t space_bytes)
{
    Tls *tls = &stream->tls;
    size_t fresh_bytes = tls->fresh_bytes;
    tls->fresh_bytes = 0;
    tls->is_empty = false;
    tls->may_have_more = false;
    PyObject *result = call_with(tls->decrypt, record_bytes, into, space_bytes);
    if (!result && PyErr_ExceptionMatches(want_read_error)) {
        PyErr_Clear();
        return 0;
    }
    size_t count = count_of(stream, result);
    if (!count) {
        stream->has_ended = true;
        return 0;
    }
    /* Asking saves the exception of a read that finds nothing. A lone record saves the question. */
    tls->is_empty = count + RECORD_OVERHEAD_BYTES == fresh_bytes;
    if (!tls->is_empty && count < space_bytes)
        tls->is_empty = !count_of(stream, PyObject_GetAttr(tls->received, pending_name));
    tls->may_have_more = !tls->is_empty;
    return count;
}

static size_t decrypt(Stream *stream, const struct iovec *spaces, int count)
{
    size_t total = 0;
    for (const struct iovec *space = spaces; space < spaces + count; space++) {
        for (size_t used = 0; used < space->iov_len && stream->tls.may_have_more;) {
            size_t got = decrypt_once(stream, (uint8_t *)space->iov_base + used,
                                      space->iov_len - used);
            used += got;
            total += got;
        }
    }
    return total;
}

size_t tls_receive(Stream *stream, const struct iovec *spaces, int count)
{
    Tls *tls = &stream->tls;
    if (tls->may_have_more) {
        size_t total = decrypt(stream, spaces, count);
        if (total || stream->has_ended)
            return total;
    }
    size_t got = stream_received(stream, recv(stream->fd, scratch, RECEIVE_BYTES, 0));
    if (!got || !count_of(stream, call_with(tls->feed, NULL, scratch, got)))
        return 0;
    tls->fresh_bytes = tls->is_empty ? got : 0;
    tls->may_have_more = true;
    return decrypt(stream, spaces, count);
}

/* Add records to the session's output. Return false after an error. */
static bool encrypt_part(Stream *stream, void *bytes, size_t count)
{
    size_t taken = count_of(stream, call_with(stream->tls.encrypt, NULL, bytes, count));
    if (taken != count && !stream->error) {
        PyErr_SetString(PyExc_OSError, "TLS has taken only a part of the data");
        stream_fail(stream);
    }
    return !stream->error;
}

/* Send the session's output, and keep what the socket refuses. Return false after an error. */
static bool send_records(Stream *stream)
{
    PyObject *records = PyObject_CallNoArgs(stream->tls.drain);
    char *bytes;
    Py_ssize_t size;
    if (!records || PyBytes_AsStringAndSize(records, &bytes, &size)) {
        stream_fail(stream);
    } else {
        size_t sent = stream_sent(stream, send(stream->fd, bytes, (size_t)size, MSG_NOSIGNAL));
        if (sent < (size_t)size)
            stream_keep_ciphertext(stream, bytes + sent, (size_t)size - sent);
    }
    Py_XDECREF(records);
    return !stream->error;
}

/* A position in the pieces of a stream's output. */
typedef struct {
    const struct iovec *piece;
    const struct iovec *end;
    size_t used;
} Cursor;

/* Return the next bytes that lie together, at most `count_max`, and move behind them. */
static struct iovec take(Cursor *cursor, size_t count_max)
{
    struct iovec part = {(uint8_t *)cursor->piece->iov_base + cursor->used,
                         Py_MIN(cursor->piece->iov_len - cursor->used, count_max)};
    cursor->used += part.iov_len;
    if (cursor->used == cursor->piece->iov_len)
        *cursor = (Cursor){cursor->piece + 1, cursor->end, 0};
    return part;
}

/* Return the plaintext of the next records. Only a record that spans pieces needs a copy. */
static struct iovec take_records(Cursor *cursor, size_t count_max)
{
    size_t left = cursor->piece->iov_len - cursor->used;
    if (cursor->piece + 1 == cursor->end)
        return take(cursor, count_max);
    if (left >= RECORD_BYTES)
        return take(cursor, Py_MIN(left - left % RECORD_BYTES, count_max));
    size_t gathered = 0;
    while (cursor->piece < cursor->end && gathered < RECORD_BYTES) {
        struct iovec part = take(cursor, RECORD_BYTES - gathered);
        memcpy(scratch + gathered, part.iov_base, part.iov_len);
        gathered += part.iov_len;
    }
    return (struct iovec){scratch, gathered};
}

size_t tls_send(Stream *stream)
{
    Cursor cursor = {stream->pieces, stream->pieces + stream->piece_count, 0};
    size_t total = 0;
    while (cursor.piece < cursor.end && stream->may_send) {
        size_t batch_bytes = 0;
        while (cursor.piece < cursor.end && batch_bytes < ENCRYPT_BYTES_MAX) {
            struct iovec plaintext = take_records(&cursor, ENCRYPT_BYTES_MAX - batch_bytes);
            if (!encrypt_part(stream, plaintext.iov_base, plaintext.iov_len))
                return total;
            batch_bytes += plaintext.iov_len;
        }
        if (!send_records(stream))
            return total;
        total += batch_bytes;
    }
    return total;
}
