/* Receiving from and sending to one socket, which never blocks.
 *
 * A small payload is copied from the input buffer to its slot. The rest of a large one is received
 * in place. Output that the socket refuses goes to Python's queue, and so does all later output.
 */

#include "stream.h"

#include <errno.h>
#include <string.h>
#include <sys/socket.h>

enum {
    LARGE_PAYLOAD_BYTES = 64 << 10,
    FRAME_HEADER_BYTES = 48,
    EXTENDED_HEADER_BYTES = 32,
    COMPACT_HEADER_BYTES = 28,
};

Stream *stream_new(int index, int fd, Speaks speaks, PyObject *tls)
{
    Stream *stream = malloc(sizeof *stream);
    if (!stream) {
        PyErr_NoMemory();
        return NULL;
    }
    /* A stream is opened for each burst of requests, so its large buffer is left as it is. */
    memset(stream, 0, offsetof(Stream, input));
    stream->index = index;
    stream->fd = fd;
    stream->speaks = speaks;
    if (tls != Py_None && !tls_open(&stream->tls, tls)) {
        free(stream);
        return NULL;
    }
    return stream;
}

void stream_free(Stream *stream)
{
    tls_close(&stream->tls);
    Py_XDECREF(stream->error);
    Py_XDECREF(stream->unsent);
    Py_XDECREF(stream->unsent_ciphertext);
    free(stream);
}

size_t stream_header_bytes(const Stream *stream)
{
    if (stream->speaks == SPEAKS_FRAMES)
        return FRAME_HEADER_BYTES;
    return stream->speaks == SPEAKS_EXTENDED ? EXTENDED_HEADER_BYTES : COMPACT_HEADER_BYTES;
}

void stream_fail(Stream *stream)
{
    PyObject *type, *error, *traceback;
    PyErr_Fetch(&type, &error, &traceback);
    PyErr_NormalizeException(&type, &error, &traceback);
    Py_XDECREF(type);
    Py_XDECREF(traceback);
    if (stream->error)
        Py_XDECREF(error);
    else
        stream->error = error;
    stream->has_ended = true;
}

size_t stream_sent(Stream *stream, ssize_t result)
{
    if (result >= 0)
        return (size_t)result;
    if (errno != EAGAIN && errno != EINTR) {
        /* The kernel reports an error only once, so Python must be told. */
        PyErr_SetFromErrno(PyExc_OSError);
        stream_fail(stream);
    }
    return 0;
}

/* The same for a receive, which also finds the end. */
static size_t stream_received(Stream *stream, ssize_t result)
{
    if (result == 0)
        stream->has_ended = true;
    return stream_sent(stream, result);
}

static size_t payload_bytes_of(const Slot *slot)
{
    return payload_bytes(&slot->header);
}

/* Return the free part of the input buffer. Only a part of one header is in that buffer now. */
static struct iovec input_space(Stream *stream)
{
    size_t held_bytes = stream->end - stream->start;
    memmove(stream->input, stream->input + stream->start, held_bytes);
    stream->start = 0;
    stream->end = held_bytes;
    size_t limit = stream->expects_large ? stream_header_bytes(stream) : INPUT_BYTES;
    return (struct iovec){stream->input + held_bytes, limit - held_bytes};
}

void stream_receive(Stream *stream)
{
    struct iovec spaces[2];
    int count = 0;
    size_t missing_bytes = 0;
    if (stream->filling) {
        missing_bytes = payload_bytes_of(stream->filling) - stream->filled_bytes;
        uint8_t *rest = stream->filling->data + stream->filled_bytes;
        spaces[count++] = (struct iovec){rest, missing_bytes};
    }
    spaces[count++] = input_space(stream);

    size_t got;
    if (stream->tls.decrypt) {
        got = tls_receive(&stream->tls, stream->fd, spaces, count, &stream->has_ended);
        if (stream->has_ended && PyErr_Occurred())
            stream_fail(stream);
    } else if (count == 1) {
        got = stream_received(stream, recv(stream->fd, spaces->iov_base, spaces->iov_len, 0));
    } else {
        struct msghdr message = {.msg_iov = spaces, .msg_iovlen = (size_t)count};
        got = stream_received(stream, recvmsg(stream->fd, &message, 0));
    }
    size_t in_place_bytes = Py_MIN(got, missing_bytes);
    stream->filled_bytes += in_place_bytes;
    stream->end += got - in_place_bytes;
    stream->received_bytes += got;
}

void stream_begin_payload(Stream *stream, Slot *slot)
{
    size_t header_bytes = stream_header_bytes(stream);
    memcpy(stream->header, stream->input + stream->start, header_bytes);
    stream->start += header_bytes;
    stream->filling = slot;
    stream->filled_bytes = 0;
    stream->expects_large = payload_bytes_of(slot) >= LARGE_PAYLOAD_BYTES;
}

bool stream_fill(Stream *stream)
{
    size_t missing_bytes = payload_bytes_of(stream->filling) - stream->filled_bytes;
    size_t count = Py_MIN(missing_bytes, stream->end - stream->start);
    memcpy(stream->filling->data + stream->filled_bytes, stream->input + stream->start, count);
    stream->filled_bytes += count;
    stream->start += count;
    return count == missing_bytes;
}

PyObject *stream_take_input(Stream *stream, Slots *slots)
{
    size_t header_bytes = stream->filling ? stream_header_bytes(stream) : 0;
    size_t filled_bytes = stream->filling ? stream->filled_bytes : 0;
    size_t rest_bytes = stream->end - stream->start;
    Py_ssize_t size = (Py_ssize_t)(header_bytes + filled_bytes + rest_bytes);
    PyObject *bytes = PyBytes_FromStringAndSize(NULL, size);
    if (!bytes)
        return NULL;

    char *at = PyBytes_AS_STRING(bytes);
    if (stream->filling) {
        memcpy(at, stream->header, header_bytes);
        memcpy(at + header_bytes, stream->filling->data, filled_bytes);
        slots_release(slots, stream->filling);
    }
    memcpy(at + header_bytes + filled_bytes, stream->input + stream->start, rest_bytes);
    stream->filling = NULL;
    stream->start = 0;
    stream->end = 0;
    stream->is_starved = false;
    return bytes;
}

static void add_piece(Stream *stream, const uint8_t *bytes, size_t count)
{
    if (stream->piece_count) {
        struct iovec *last = &stream->pieces[stream->piece_count - 1];
        if ((uint8_t *)last->iov_base + last->iov_len == bytes) {
            last->iov_len += count;
            return;
        }
    }
    stream->pieces[stream->piece_count++] = (struct iovec){(void *)bytes, count};
}

void stream_add(Stream *stream, const uint8_t *header, size_t header_bytes, const uint8_t *payload,
                size_t payload_bytes)
{
    if (stream->piece_count + 2 > PIECES_MAX ||
        stream->header_bytes + header_bytes > OUTPUT_HEADER_BYTES)
        stream_flush(stream);
    uint8_t *copy = stream->headers + stream->header_bytes;
    memcpy(copy, header, header_bytes);
    stream->header_bytes += header_bytes;
    add_piece(stream, copy, header_bytes);
    if (payload_bytes)
        add_piece(stream, payload, payload_bytes);
}

void stream_keep_ciphertext(Stream *stream, const char *bytes, size_t count)
{
    assert(!stream->unsent_ciphertext);
    stream->may_send = false;
    if (stream->error)
        return;
    stream->unsent_ciphertext = PyBytes_FromStringAndSize(bytes, (Py_ssize_t)count);
    if (!stream->unsent_ciphertext)
        stream_fail(stream);
}

/* Keep a piece that the socket has refused. Python counts sent bytes as released, so each piece is
 * an object of its own, which is freed as soon as it is sent.
 */
static void keep_piece(Stream *stream, const char *bytes, size_t count)
{
    stream->may_send = false;
    if (stream->error)
        return;
    if (!stream->unsent)
        stream->unsent = PyList_New(0);
    if (!stream->unsent ||
        !append_new(stream->unsent, PyBytes_FromStringAndSize(bytes, (Py_ssize_t)count)))
        stream_fail(stream);
}

static size_t send_plain(Stream *stream)
{
    const struct iovec *first = stream->pieces;
    if (stream->piece_count == 1)
        return stream_sent(stream, send(stream->fd, first->iov_base, first->iov_len, MSG_NOSIGNAL));
    struct msghdr message = {.msg_iov = stream->pieces, .msg_iovlen = (size_t)stream->piece_count};
    return stream_sent(stream, sendmsg(stream->fd, &message, MSG_NOSIGNAL));
}

void stream_flush(Stream *stream)
{
    if (!stream->piece_count)
        return;
    size_t sent = 0;
    if (stream->may_send && !stream->error)
        sent = stream->tls.encrypt ? tls_send(stream) : send_plain(stream);
    stream->sent_bytes += sent;

    for (int index = 0; index < stream->piece_count; index++) {
        const struct iovec *piece = &stream->pieces[index];
        size_t skipped = Py_MIN(sent, piece->iov_len);
        sent -= skipped;
        if (skipped < piece->iov_len)
            keep_piece(stream, (char *)piece->iov_base + skipped, piece->iov_len - skipped);
    }
    stream->piece_count = 0;
    stream->header_bytes = 0;
}
