/* A TLS session in C code: in the lane, and in the relay's native loop. */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdbool.h>
#include <sys/uio.h>

/* The most plaintext in a record. */
enum { TLS_RECORD_BYTES = 16 << 10 };

/* The objects of Python's `ssl` module that hold a session. `decrypt` is NULL without TLS. */
typedef struct {
    PyObject *decrypt;
    PyObject *encrypt;
    /* The buffer of received ciphertext, its `write`, and the `read` of the one to send. */
    PyObject *received;
    PyObject *feed;
    PyObject *drain;
    /* The session may hold input, for which the socket will not become readable. */
    bool may_have_more;
    /* The last read has left nothing behind, not even a part of a record. */
    bool is_empty;
    /* All that the session holds, if that has come in one receive and is unread. Otherwise 0. */
    size_t fresh_bytes;
} Tls;

/* Take `TlsSocket.session_objects` into a zeroed `tls`. Return false with an exception set. */
bool tls_open(Tls *tls, PyObject *objects);
void tls_close(Tls *tls);
/* Decrypt into `spaces`, and return the number of bytes. If the session has none, receive first.
 *
 * The end of the connection sets `*has_ended`. So does an error, which also sets an exception.
 */
size_t tls_receive(Tls *tls, int fd, const struct iovec *spaces, int count, bool *has_ended);
/* Add records to the session's output. Return false with an exception set. */
bool tls_encrypt(const Tls *tls, struct iovec plaintext);
