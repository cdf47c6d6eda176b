/* TLS 1.3 for the C baseline, by OpenSSL. It has the product's cipher, records and batches. */

#include "limit_tls.h"

#include <err.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>

enum {
    RECORD_BYTES = 16 << 10,
    /* What one system call sends or receives at most, as in repl/system/tls/stream.py. */
    BATCH_BYTES = 112 << 10,
};

static SSL_CTX *context;

/* End the program with OpenSSL's reasons, unless a step has succeeded. */
static void require(bool has_succeeded, const char *step)
{
    if (has_succeeded)
        return;
    ERR_print_errors_fp(stderr);
    errx(1, "TLS: %s failed", step);
}

void tls_prepare(const char *certificate, const char *key)
{
    signal(SIGPIPE, SIG_IGN);  /* OpenSSL sends without MSG_NOSIGNAL */
    context = SSL_CTX_new(TLS_method());
    require(context, "the start");
    SSL_CTX_set_min_proto_version(context, TLS1_3_VERSION);
    /* A ticket would make the socket readable, and the receive would then wait for data. */
    SSL_CTX_set_num_tickets(context, 0);
    require(SSL_CTX_use_certificate_chain_file(context, certificate) == 1,
            "loading the certificate");
    require(SSL_CTX_use_PrivateKey_file(context, key, SSL_FILETYPE_PEM) == 1, "loading the key");
}

Session *tls_open(int fd, bool is_server)
{
    Session *session = SSL_new(context);
    /* Without a buffer, each record costs a system call to send, and two to receive. */
    BIO *buffer = BIO_new(BIO_f_buffer());
    BIO *wire = BIO_new_socket(fd, BIO_NOCLOSE);
    require(session && buffer && wire && BIO_set_buffer_size(buffer, BATCH_BYTES), "an allocation");
    BIO_push(buffer, wire);
    SSL_set_bio(session, buffer, buffer);
    require((is_server ? SSL_accept(session) : SSL_connect(session)) == 1, "the handshake");
    return session;
}

void tls_close(Session *session)
{
    SSL_free(session);
}

/* Encrypt bytes into the session's buffer, which is sent whenever it is full. */
static void seal(Session *session, const char *bytes, size_t count)
{
    require(!count || SSL_write(session, bytes, (int)count) > 0, "a send");
}

void tls_send(Session *session, const struct iovec *pieces, int count)
{
    static char joined[RECORD_BYTES];
    size_t joined_bytes = 0;
    for (int i = 0; i < count; i++) {
        const char *bytes = pieces[i].iov_base;
        for (size_t left = pieces[i].iov_len; left;) {
            size_t part;
            if (!joined_bytes && left >= RECORD_BYTES) {
                part = left - left % RECORD_BYTES;
                seal(session, bytes, part);
            } else {
                part = left < RECORD_BYTES - joined_bytes ? left : RECORD_BYTES - joined_bytes;
                memcpy(joined + joined_bytes, bytes, part);
                joined_bytes += part;
            }
            if (joined_bytes == RECORD_BYTES) {
                seal(session, joined, joined_bytes);
                joined_bytes = 0;
            }
            bytes += part;
            left -= part;
        }
    }
    seal(session, joined, joined_bytes);
    require(BIO_flush(SSL_get_wbio(session)) > 0, "a send");
}

size_t tls_receive(Session *session, void *bytes, size_t count_max)
{
    size_t total = 0;
    size_t got;
    while (total < count_max && (!total || tls_has_pending(session)) &&
           SSL_read_ex(session, (char *)bytes + total, count_max - total, &got))
        total += got;
    return total;
}

bool tls_has_pending(const Session *session)
{
    return SSL_pending(session) || BIO_pending(SSL_get_rbio(session));
}
