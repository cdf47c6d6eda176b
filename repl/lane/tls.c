/* Sending a stream's output through its TLS session, in as few records as possible. */

#include "stream.h"

#include <string.h>
#include <sys/socket.h>

/* As in repl/system/tls/stream.py, which gives the reason. */
enum { ENCRYPT_BYTES_MAX = 112 << 10 };

/* Only the thread of the event loop runs lanes, so all streams of a process can share this. */
static uint8_t joined[TLS_RECORD_BYTES];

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
    if (left >= TLS_RECORD_BYTES)
        return take(cursor, Py_MIN(left - left % TLS_RECORD_BYTES, count_max));
    size_t gathered = 0;
    while (cursor->piece < cursor->end && gathered < TLS_RECORD_BYTES) {
        struct iovec part = take(cursor, TLS_RECORD_BYTES - gathered);
        memcpy(joined + gathered, part.iov_base, part.iov_len);
        gathered += part.iov_len;
    }
    return (struct iovec){joined, gathered};
}

size_t tls_send(Stream *stream)
{
    Cursor cursor = {stream->pieces, stream->pieces + stream->piece_count, 0};
    size_t total = 0;
    while (cursor.piece < cursor.end && stream->may_send) {
        size_t batch_bytes = 0;
        while (cursor.piece < cursor.end && batch_bytes < ENCRYPT_BYTES_MAX) {
            struct iovec plaintext = take_records(&cursor, ENCRYPT_BYTES_MAX - batch_bytes);
            if (!tls_encrypt(&stream->tls, plaintext)) {
                stream_fail(stream);
                return total;
            }
            batch_bytes += plaintext.iov_len;
        }
        if (!send_records(stream))
            return total;
        total += batch_bytes;
    }
    return total;
}
