/* One socket that Python has lent to the lane: its input, its output, and its TLS session. */

#ifndef LANE_STREAM_H
#define LANE_STREAM_H

#include "binding.h"

#include "../system/tls/session.h"

#include <sys/uio.h>

enum {
    /* It holds the largest part of a frame that Python can have received before it lends a link. */
    INPUT_BYTES = 260 << 10,
    HEADER_BYTES_MAX = 48,
    PIECES_MAX = 256,
    OUTPUT_HEADER_BYTES = 8 << 10,
};

/* What a socket speaks. The first three are in the order of nbdserver's `ReplyStyle`. */
typedef enum { SPEAKS_SIMPLE, SPEAKS_STRUCTURED, SPEAKS_EXTENDED, SPEAKS_FRAMES } Speaks;

typedef struct {
    int index;
    int fd;
    Speaks speaks;
    Tls tls;

    /* Whether this run may read the socket, and write to it. */
    bool may_receive;
    bool may_send;
    bool is_readable;
    /* The next request needs a slot, and none is free. */
    bool is_starved;
    /* The event loop does not watch the socket for input. */
    bool is_muted;
    /* The other side has closed, or `error` has the exception that ended the connection. */
    bool has_ended;
    PyObject *error;

    /* The request whose payload is arriving, with its header as it came. */
    Slot *filling;
    uint8_t header[HEADER_BYTES_MAX];
    size_t filled_bytes;
    /* The last payload was large, so the next one probably is, and is worth receiving in place. */
    bool expects_large;
    /* The bytes of `input` from `start` to `end` are not parsed yet. */
    size_t start;
    size_t end;

    /* The output of one round. Headers are copied, and payloads stay in their slots. */
    struct iovec pieces[PIECES_MAX];
    int piece_count;
    uint8_t headers[OUTPUT_HEADER_BYTES];
    size_t header_bytes;
    /* What the socket has refused, for Python's queue, or NULL: a list of bytes, and bytes. */
    PyObject *unsent;
    PyObject *unsent_ciphertext;

    /* Since the start of the run. */
    uint64_t received_bytes;
    uint64_t sent_bytes;
    uint64_t requests;
    uint64_t read_bytes;
    uint64_t written_bytes;

    uint8_t input[INPUT_BYTES];
} Stream;

/* stream.c. A function that returns false or NULL has set an exception. */

Stream *stream_new(int index, int fd, Speaks speaks, PyObject *tls);
void stream_free(Stream *stream);
size_t stream_header_bytes(const Stream *stream);
/* Receive once. The end of the connection sets `has_ended`. */
void stream_receive(Stream *stream);
/* Begin to fill a slot with the payload behind the header at `start`. */
void stream_begin_payload(Stream *stream, Slot *slot);
/* Move received bytes into that slot, and return whether it is full. */
bool stream_fill(Stream *stream);
/* Remove and return all bytes that have not become a whole request. */
PyObject *stream_take_input(Stream *stream, Slots *slots);
void stream_add(Stream *stream, const uint8_t *header, size_t header_bytes, const uint8_t *payload,
                size_t payload_bytes);
void stream_flush(Stream *stream);
/* Keep the rest of the records that the socket has refused. Nothing more is encrypted then. */
void stream_keep_ciphertext(Stream *stream, const char *bytes, size_t count);
/* Take the exception that is set as the end of the connection. */
void stream_fail(Stream *stream);
/* Return the result of a send as a count, and note an error. */
size_t stream_sent(Stream *stream, ssize_t result);

/* tls.c. It returns the number of plaintext bytes. */

size_t tls_send(Stream *stream);

/* nbd.c and frames.c. Parsing stops at what the rules decline, and for lack of a slot. */

void nbd_parse(Rules *rules, Stream *stream);
void nbd_reply(Stream *stream, const Slot *slot);
bool frames_open(void);
void frames_parse(Rules *rules, Stream *stream);
void frames_send(Stream *stream, const Frame *frame);

/* Both protocols are big-endian. */

static inline uint64_t get_number(const uint8_t *at, int bytes)
{
    uint64_t number = 0;
    for (int index = 0; index < bytes; index++)
        number = number << 8 | at[index];
    return number;
}

/* Write a number, and return the position behind it. */
static inline uint8_t *put_number(uint8_t *at, int bytes, uint64_t number)
{
    for (int index = 0; index < bytes; index++)
        at[index] = (uint8_t)(number >> 8 * (bytes - 1 - index));
    return at + bytes;
}

#endif
