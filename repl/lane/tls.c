/* TLS on a link, through the same objects of Python's `ssl` module that `TlsSocket` uses.
 *
 * So both paths share one session, and the build needs no headers of OpenSSL.
 */

#include "stream.h"

#include <string.h>
#include <sys/socket.h>

/* As in repl/system/tls/stream.py, which gives the reasons. */
enum { RECEIVE_BYTES = 256 << 10, ENCRYPT_BYTES_MAX = 112 << 10 };

/* Only the thread of the event loop runs lanes, so all sessions of a process can share these. */
static uint8_t scratch[RECEIVE_BYTES];
static PyObject *want_read_error;
static PyObject *pending_name;
static PyObject *read_name;
static PyObject *write_name;

static bool look_up_names(void)
{
    PyObject *ssl = PyImport_ImportModule("ssl");
    pending_name = ssl ? PyUnicode_InternFromString("pending") : NULL;
    read_name = pending_name ? PyUnicode_InternFromString("read") : NULL;
    write_name = read_name ? PyUnicode_InternFromString("write") : NULL;
    want_read_error = write_name ? PyObject_GetAttrString(ssl, "SSLWantReadError") : NULL;
    Py_XDECREF(ssl);
    return want_read_error != NULL;
}

bool tls_open(Tls *tls, PyObject *objects)
{
    if (!want_read_error && !look_up_names())
        return false;
    if (!PyArg_Parse(objects, "(OOOO)", &tls->decrypt, &tls->encrypt, &tls->received,
                     &tls->to_send))
        return false;
    Py_INCREF(tls->decrypt);
    Py_INCREF(tls->encrypt);
    Py_INCREF(tls->received);
    Py_INCREF(tls->to_send);
    return true;
}

void tls_close(Tls *tls)
{
    Py_CLEAR(tls->decrypt);
    Py_CLEAR(tls->encrypt);
    Py_CLEAR(tls->received);
    Py_CLEAR(tls->to_send);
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

static PyObject *view_of(void *bytes, size_t count)
{
    return PyMemoryView_FromMemory(bytes, (Py_ssize_t)count, PyBUF_WRITE);
}

static bool has_ciphertext(Stream *stream)
{
    return count_of(stream, PyObject_GetAttr(stream->tls.received, pending_name)) > 0;
}

/* Decrypt at most one record. Return 0 if no whole one is there. */
static size_t decrypt_once(Stream *stream, uint8_t *into, size_t space_bytes)
{
    PyObject *args[] = {PyLong_FromSize_t(space_bytes), view_of(into, space_bytes)};
    PyObject *result = NULL;
    if (args[0] && args[1])
        result = PyObject_Vectorcall(stream->tls.decrypt, args, 2, NULL);
    Py_XDECREF(args[0]);
    Py_XDECREF(args[1]);
    if (!result && PyErr_ExceptionMatches(want_read_error)) {
        PyErr_Clear();
        return 0;
    }
    size_t count = count_of(stream, result);
    if (!count)
        stream->has_ended = true;
    return count;
}

static size_t decrypt(Stream *stream, const struct iovec *spaces, int count)
{
    size_t total = 0;
    for (const struct iovec *space = spaces; space < spaces + count; space++) {
        for (size_t used = 0; used < space->iov_len;) {
            /* Asking first saves the exception of a read that finds nothing. */
            if (!stream->tls.may_have_more && !has_ciphertext(stream))
                return total;
            size_t left = space->iov_len - used;
            size_t got = decrypt_once(stream, (uint8_t *)space->iov_base + used, left);
            stream->tls.may_have_more = got == left;
            if (!got)
                return total;
            used += got;
            total += got;
        }
    }
    return total;
}

size_t tls_receive(Stream *stream, const struct iovec *spaces, int count)
{
    if (stream->tls.may_have_more) {
        size_t total = decrypt(stream, spaces, count);
        if (total || stream->has_ended)
            return total;
    }
    size_t got = stream_received(stream, recv(stream->fd, scratch, RECEIVE_BYTES, 0));
    if (!got)
        return 0;
    PyObject *view = view_of(scratch, got);
    PyObject *result = NULL;
    if (view)
        result = PyObject_CallMethodOneArg(stream->tls.received, write_name, view);
    Py_XDECREF(view);
    return count_of(stream, result) ? decrypt(stream, spaces, count) : 0;
}

/* Encrypt the first `count` bytes of `scratch`, and send them. Return false after an error. */
static bool send_scratch(Stream *stream, size_t count)
{
    PyObject *view = view_of(scratch, count);
    PyObject *result = view ? PyObject_CallOneArg(stream->tls.encrypt, view) : NULL;
    Py_XDECREF(view);
    size_t taken = count_of(stream, result);
    if (stream->error)
        return false;

    PyObject *records = NULL;
    if (taken == count)
        records = PyObject_CallMethodNoArgs(stream->tls.to_send, read_name);
    else
        PyErr_SetString(PyExc_OSError, "TLS has taken only a part of the data");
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

size_t tls_send(Stream *stream)
{
    size_t total = 0;
    size_t gathered = 0;
    for (int index = 0; index < stream->piece_count; index++) {
        const struct iovec *piece = &stream->pieces[index];
        for (size_t used = 0; used < piece->iov_len;) {
            size_t count = Py_MIN(piece->iov_len - used, ENCRYPT_BYTES_MAX - gathered);
            memcpy(scratch + gathered, (uint8_t *)piece->iov_base + used, count);
            used += count;
            gathered += count;
            bool is_last = used == piece->iov_len && index + 1 == stream->piece_count;
            if (gathered < ENCRYPT_BYTES_MAX && !is_last)
                continue;
            if (!send_scratch(stream, gathered))
                return total;
            total += gathered;
            gathered = 0;
            if (!stream->may_send)
                return total;
        }
    }
    return total;
}
