/* TLS for the C baseline, on blocking sockets. Each failure ends the program, unless noted.
 *
 * The functions are weak symbols. So limit.c also links alone, without OpenSSL, and they are NULL.
 */

#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <sys/uio.h>

#define WEAK __attribute__((weak))

/* OpenSSL's `SSL`. */
typedef struct ssl_st Session;

/* Load the PEM files that a server shows. Call this first. */
WEAK void tls_prepare(const char *certificate, const char *key);

/* Shake hands on a socket, and return the session. Neither side verifies the other. */
WEAK Session *tls_open(int fd, bool is_server);

/* Free a session. Its socket stays open. */
WEAK void tls_close(Session *session);

/* Send all pieces, in as few records as possible. */
WEAK void tls_send(Session *session, const struct iovec *pieces, int count);

/* Wait for some bytes, and return their count. Return 0 if the connection has ended or failed. */
WEAK size_t tls_receive(Session *session, void *bytes, size_t count_max);

/* Return whether received bytes wait in the session, where poll cannot see them. */
WEAK bool tls_has_pending(const Session *session);
