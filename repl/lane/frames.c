/* The peer protocol's WRITE, ZERO, SYNC and ACK frames. repl/core/wire.py is the reference.
 *
 * The other frames of a volume's steady state get a slot, so that those around them can stay. Any
 * further frame goes to Python with all that follows, and so does a damaged one.
 */

#include "stream.h"

/* The offsets in a header. */
enum {
    TYPE = 3,
    PAYLOAD_BYTES = 4,
    SEQ = 8,
    OFFSET = 16,
    LENGTH = 24,
    GENERATION = 32,
    FLAGS = 40,
    CHECKSUM = 44,
    HEADER_BYTES = 48,
};
enum { MAGIC_AND_VERSION = 'R' << 16 | 'F' << 8 | 1 };
enum {
    FRAME_STATUS = 11,
    FRAME_PING = 12,
    FRAME_PONG = 13,
    FRAME_CLEAR_INTENTS = 25,
    FRAME_PINNED = 39,
    FRAME_LEVEL = 50,
};

static PyObject *crc32c;

bool frames_open(void)
{
    if (crc32c)
        return true;
    PyObject *library = PyImport_ImportModule("crc32c");
    crc32c = library ? PyObject_GetAttrString(library, "crc32c") : NULL;
    Py_XDECREF(library);
    return crc32c != NULL;
}

/* Return the CRC-32C of some bytes, continued from `before`, whose reference is consumed. */
static PyObject *continue_checksum(PyObject *before, const uint8_t *bytes, size_t count)
{
    if (!before || !count)
        return before;
    PyObject *view = PyMemoryView_FromMemory((char *)bytes, (Py_ssize_t)count, PyBUF_READ);
    PyObject *args[] = {view, before};
    PyObject *after = view ? PyObject_Vectorcall(crc32c, args, 2, NULL) : NULL;
    Py_XDECREF(view);
    Py_DECREF(before);
    return after;
}

/* Return a frame's checksum. If Python runs out of memory, end the connection and return -1. */
static int64_t checksum_of(Stream *stream, const uint8_t *header, const uint8_t *payload,
                           size_t count)
{
    PyObject *result = continue_checksum(PyLong_FromLong(0), header, CHECKSUM);
    result = continue_checksum(result, payload, count);
    int64_t checksum = result ? PyLong_AsLongLong(result) : -1;
    Py_XDECREF(result);
    if (checksum < 0)
        stream_fail(stream);
    return checksum;
}

static bool is_intact(Stream *stream, const uint8_t *header, const uint8_t *payload, size_t count)
{
    int64_t announced = (int64_t)get_number(header + CHECKSUM, 4);
    return checksum_of(stream, header, payload, count) == announced;
}

/* Decode the header of a frame that can have a slot. Return false for any other. */
static bool decode(const Stream *stream, const uint8_t *at, Header *header)
{
    *header = (Header){
        .stream = stream->index,
        .flags = (uint32_t)get_number(at + FLAGS, 4),
        .id = get_number(at + SEQ, 8),
        .offset = get_number(at + OFFSET, 8),
        .length = get_number(at + LENGTH, 8),
        .generation = get_number(at + GENERATION, 8),
        .frame_type = at[TYPE],
        .frame_payload_bytes = (uint32_t)get_number(at + PAYLOAD_BYTES, 4),
    };
    bool is_bare = header->frame_payload_bytes == 0;
    switch (header->frame_type) {
    case FRAME_WRITE:
        header->kind = KIND_WRITE_FRAME;
        return header->frame_payload_bytes == header->length;
    case FRAME_SYNC:
        header->kind = KIND_SYNC_FRAME;
        return is_bare;
    case FRAME_ZERO:
        header->kind = KIND_ZERO_FRAME;
        return is_bare;
    case FRAME_CLEAR_INTENTS:
    case FRAME_PINNED:
        header->kind = KIND_ORDERED_FRAME;
        return is_bare;
    case FRAME_LEVEL:
        header->kind = KIND_ORDERED_FRAME;
        return true;
    case FRAME_PING:
    case FRAME_PONG:
        header->kind = KIND_URGENT_FRAME;
        return is_bare;
    case FRAME_STATUS:
        header->kind = KIND_URGENT_FRAME;
        return true;
    default:
        return false;
    }
}

static bool is_ack(Stream *stream, const uint8_t *at)
{
    bool is_bare = get_number(at + PAYLOAD_BYTES, 4) == 0;
    return at[TYPE] == FRAME_ACK && is_bare && is_intact(stream, at, NULL, 0);
}

static bool take_ack(Rules *rules, Stream *stream, const uint8_t *at)
{
    uint64_t applied = get_number(at + SEQ, 8);
    uint64_t durable = get_number(at + OFFSET, 8);
    uint64_t received = get_number(at + LENGTH, 8);
    if (!rules_on_ack(rules, stream->index, applied, durable, received))
        return false;
    stream->start += HEADER_BYTES;
    return true;
}

static bool begin_frame(Rules *rules, Stream *stream, const Header *header)
{
    Slot *slot = rules_admit(rules, header);
    stream->is_starved = !slot;
    if (slot)
        stream_begin_payload(stream, slot);
    return slot != NULL;
}

/* Take the next header, and return whether parsing can go on. */
static bool take_header(Rules *rules, Stream *stream)
{
    if (stream->end - stream->start < HEADER_BYTES)
        return false;
    const uint8_t *at = stream->input + stream->start;
    if (get_number(at, TYPE) == MAGIC_AND_VERSION) {
        Header header;
        if (is_ack(stream, at))
            return take_ack(rules, stream, at);
        if (decode(stream, at, &header))
            return begin_frame(rules, stream, &header);
    }
    rules_decline(rules, stream->index, DECLINE_CONTROL_FRAME);
    return false;
}

/* Take more of the payload, and return whether the frame is now whole and intact. */
static bool take_payload(Rules *rules, Stream *stream)
{
    Slot *slot = stream->filling;
    if (!stream_fill(stream))
        return false;
    if (!is_intact(stream, stream->header, slot->data, payload_bytes(&slot->header))) {
        rules_decline(rules, stream->index, DECLINE_CONTROL_FRAME);
        return false;
    }
    stream->filling = NULL;
    rules_arrived(rules, slot);
    return true;
}

void frames_parse(Rules *rules, Stream *stream)
{
    bool goes_on = true;
    while (goes_on)
        goes_on = stream->filling ? take_payload(rules, stream) : take_header(rules, stream);
}

void frames_send(Stream *stream, const Frame *frame)
{
    uint8_t header[HEADER_BYTES];
    put_number(header, TYPE, MAGIC_AND_VERSION);
    header[TYPE] = frame->type;
    put_number(header + PAYLOAD_BYTES, 4, frame->payload_bytes);
    put_number(header + SEQ, 8, frame->seq);
    put_number(header + OFFSET, 8, frame->offset);
    put_number(header + LENGTH, 8, frame->length);
    put_number(header + GENERATION, 8, frame->generation);
    put_number(header + FLAGS, 4, frame->flags);
    int64_t checksum = checksum_of(stream, header, frame->payload, frame->payload_bytes);
    put_number(header + CHECKSUM, 4, (uint64_t)checksum);
    stream_add(stream, header, HEADER_BYTES, frame->payload, frame->payload_bytes);
}
