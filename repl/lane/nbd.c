/* NBD's transmission phase, for READ, WRITE, TRIM and FLUSH without an error. WRITE_ZEROES is only
 * parsed, so that the requests behind it can stay.
 *
 * nbdserver/transmission.py and nbdserver/wire/replies.py are the reference, and take all else.
 */

#include "stream.h"

enum {
    REQUEST_MAGIC = 0x25609513,
    EXTENDED_REQUEST_MAGIC = 0x21e41c71,
    SIMPLE_REPLY_MAGIC = 0x67446698,
    STRUCTURED_REPLY_MAGIC = 0x668e33ef,
    EXTENDED_REPLY_MAGIC = 0x6e8a278c,
    COMMAND_READ = 0,
    COMMAND_WRITE = 1,
    COMMAND_FLUSH = 3,
    COMMAND_TRIM = 4,
    COMMAND_WRITE_ZEROES = 6,
    FLAG_PAYLOAD_LENGTH = 1 << 5,
    CHUNK_NONE = 0,
    CHUNK_DATA = 1,
    CHUNK_HOLE = 2,
    CHUNK_FLAG_DONE = 1,
    /* Each piece of this size that is all zeroes is sent as a hole. */
    ZERO_PIECE_BYTES = 64 << 10,
};

/* Decode the header at `start`. Return false if the lane does not know such a request. */
static bool decode(const Stream *stream, Header *header)
{
    const uint8_t *at = stream->input + stream->start;
    bool is_extended = stream->speaks == SPEAKS_EXTENDED;
    if (get_number(at, 4) != (is_extended ? EXTENDED_REQUEST_MAGIC : REQUEST_MAGIC))
        return false;
    *header = (Header){
        .stream = stream->index,
        .flags = (uint32_t)get_number(at + 4, 2),
        .id = get_number(at + 8, 8),
        .offset = get_number(at + 16, 8),
        .length = get_number(at + 24, is_extended ? 8 : 4),
    };
    switch (get_number(at + 6, 2)) {
    case COMMAND_READ:
        header->kind = KIND_READ;
        return true;
    case COMMAND_WRITE:
        header->kind = KIND_WRITE;
        if (is_extended)
            header->flags &= ~(uint32_t)FLAG_PAYLOAD_LENGTH;
        return true;
    case COMMAND_FLUSH:
        header->kind = KIND_FLUSH;
        return true;
    case COMMAND_TRIM:
        header->kind = KIND_TRIM;
        return true;
    case COMMAND_WRITE_ZEROES:
        header->kind = KIND_ZEROES;
        return true;
    default:
        return false;
    }
}

static bool begin_request(Rules *rules, Stream *stream)
{
    Header header;
    if (stream->end - stream->start < stream_header_bytes(stream))
        return false;
    if (!decode(stream, &header)) {
        rules_decline(rules, stream->index, DECLINE_COMMAND);
        return false;
    }
    Slot *slot = rules_admit(rules, &header);
    stream->is_starved = !slot;
    if (slot)
        stream_begin_payload(stream, slot);
    return slot != NULL;
}

void nbd_parse(Rules *rules, Stream *stream)
{
    while ((stream->filling || begin_request(rules, stream)) && stream_fill(stream)) {
        Slot *slot = stream->filling;
        stream->filling = NULL;
        stream->requests++;
        if (slot->header.kind == KIND_READ)
            stream->read_bytes += slot->header.length;
        else
            stream->written_bytes += payload_bytes(&slot->header);
        rules_arrived(rules, slot);
    }
}

static void add_simple_reply(Stream *stream, const Slot *slot, size_t read_bytes)
{
    uint8_t header[HEADER_BYTES_MAX];
    uint8_t *at = put_number(header, 4, SIMPLE_REPLY_MAGIC);
    at = put_number(at, 4, 0);
    at = put_number(at, 8, slot->header.id);
    stream_add(stream, header, (size_t)(at - header), slot->data, read_bytes);
}

/* Write the header of a chunk, and return the position behind it. */
static uint8_t *put_chunk(uint8_t *at, const Stream *stream, const Slot *slot, int type,
                          bool is_last, uint64_t payload_bytes)
{
    bool is_extended = stream->speaks == SPEAKS_EXTENDED;
    at = put_number(at, 4, is_extended ? EXTENDED_REPLY_MAGIC : STRUCTURED_REPLY_MAGIC);
    at = put_number(at, 2, is_last ? CHUNK_FLAG_DONE : 0);
    at = put_number(at, 2, (uint64_t)type);
    at = put_number(at, 8, slot->header.id);
    if (is_extended)
        at = put_number(at, 8, slot->header.offset);
    return put_number(at, is_extended ? 8 : 4, payload_bytes);
}

/* Add the bytes of a read from `start` to `end`, as data or as a hole. */
static void add_part(Stream *stream, const Slot *slot, size_t start, size_t end, bool is_hole)
{
    uint8_t header[HEADER_BYTES_MAX];
    size_t length = end - start;
    bool is_last = end == slot->header.length;
    int type = is_hole ? CHUNK_HOLE : CHUNK_DATA;
    uint8_t *at = put_chunk(header, stream, slot, type, is_last, 8 + (is_hole ? 4 : length));
    at = put_number(at, 8, slot->header.offset + start);
    if (is_hole)
        at = put_number(at, 4, length);
    stream_add(stream, header, (size_t)(at - header), slot->data + start, is_hole ? 0 : length);
}

static void add_read_chunks(Stream *stream, const Slot *slot)
{
    size_t length = slot->header.length;
    size_t part_start = 0;
    bool is_part_hole = false;
    for (size_t start = 0; start < length; start += ZERO_PIECE_BYTES) {
        bool is_hole = is_zeroes(slot->data + start, Py_MIN(ZERO_PIECE_BYTES, length - start));
        if (start && is_hole != is_part_hole) {
            add_part(stream, slot, part_start, start, is_part_hole);
            part_start = start;
        }
        is_part_hole = is_hole;
    }
    add_part(stream, slot, part_start, length, is_part_hole);
}

void nbd_reply(Stream *stream, const Slot *slot)
{
    bool is_read = slot->header.kind == KIND_READ;
    if (is_read && stream->speaks != SPEAKS_SIMPLE) {
        add_read_chunks(stream, slot);
    } else if (stream->speaks == SPEAKS_EXTENDED) {
        uint8_t header[HEADER_BYTES_MAX];
        const uint8_t *end = put_chunk(header, stream, slot, CHUNK_NONE, true, 0);
        stream_add(stream, header, (size_t)(end - header), NULL, 0);
    } else {
        add_simple_reply(stream, slot, is_read ? slot->header.length : 0);
    }
}
