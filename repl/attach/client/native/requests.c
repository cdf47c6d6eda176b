/* From the kernel to the server: reads, writes and syncs, translated as in fuse_file.py. */

#include "relay.h"

#include <endian.h>
#include <linux/fuse.h>
#include <unistd.h>

enum {
    NBD_REQUEST_MAGIC = 0x25609513,
    /* As in relay_loop.py and read_polling.py. */
    TURN_BYTES = 256 << 10,
    POLLED_READ_BYTES_MAX = 32 << 10,
};

/* The start of a READ or a WRITE. fuse_read_in has its offset and size in the same places. */
struct fuse_transfer {
    struct fuse_in_header header;
    struct fuse_write_in range;
};

/* Return the length of the data in the successful reply to a kept request. */
uint32_t read_bytes_of(PyObject *request)
{
    const struct nbd_request *header = (struct nbd_request *)PyBytes_AS_STRING(request);
    return be16toh(header->command) == NBD_CMD_READ ? be32toh(header->length) : 0;
}

/* Fill in the NBD header for a message of `length` bytes. Return false if it is not ordinary. */
static bool translate(const struct fuse_transfer *message, size_t length, struct nbd_request *nbd)
{
    *nbd = (struct nbd_request){
        .magic = htobe32(NBD_REQUEST_MAGIC),
        .cookie = message->header.unique,
    };
    if (message->header.opcode == FUSE_FSYNC) {
        nbd->command = htobe16(NBD_CMD_FLUSH);
        return length == sizeof message->header + sizeof(struct fuse_fsync_in);
    }
    nbd->offset = htobe64(message->range.offset);
    nbd->length = htobe32(message->range.size);
    if (message->header.opcode == FUSE_WRITE) {
        nbd->command = htobe16(NBD_CMD_WRITE);
        return length == sizeof *message + message->range.size;
    }
    nbd->command = htobe16(NBD_CMD_READ);
    return message->header.opcode == FUSE_READ && length == sizeof *message;
}

/* Put a request into the replay buffer and among the unsent ones. Return false on an exception. */
static bool keep(struct loop *loop, const struct nbd_request *header, const char *data)
{
    size_t data_bytes = be16toh(header->command) == NBD_CMD_WRITE ? be32toh(header->length) : 0;
    PyObject *request = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(sizeof *header + data_bytes));
    if (!request)
        return false;
    memcpy(PyBytes_AS_STRING(request), header, sizeof *header);
    memcpy(PyBytes_AS_STRING(request) + sizeof *header, data, data_bytes);
    PyObject *cookie = PyBytes_FromStringAndSize((char *)&header->cookie, sizeof header->cookie);
    bool is_kept = cookie && PyDict_SetItem(loop->requests, cookie, request) == 0 &&
                   PyList_Append(loop->unsent, request) == 0;
    uint32_t read_bytes = read_bytes_of(request);
    bool is_small_read = read_bytes > 0 && read_bytes <= POLLED_READ_BYTES_MAX;
    loop->has_lone_read = is_small_read && PyDict_GET_SIZE(loop->requests) == 1;
    loop->free_bytes -= PyBytes_GET_SIZE(request) + read_bytes;
    Py_XDECREF(cookie);
    Py_DECREF(request);
    return is_kept;
}

/* Take the waiting requests, up to the first that is not ordinary. */
enum stop take_requests(struct loop *loop)
{
    char *message = loop->message.buf;
    size_t capacity = (size_t)loop->message.len;
    for (ssize_t taken_bytes = 0; taken_bytes < TURN_BYTES;) {
        ssize_t length = TEMP_FAILURE_RETRY(read(loop->fuse_fd, message, capacity));
        if (length < 0)
            return after_fuse_error();
        struct fuse_transfer transfer;
        struct nbd_request header;
        memcpy(&transfer, message, sizeof transfer);
        if (!translate(&transfer, (size_t)length, &header)) {
            loop->stop_bytes = length;
            return STOP_OTHER_REQUEST;
        }
        if (!keep(loop, &header, message + sizeof transfer))
            return STOP_RAISE;
        if (loop->free_bytes <= 0)
            return STOP_OTHER_WORK;
        /* A lone request rarely has another behind it, and would wait for a read that fails. */
        if (PyDict_GET_SIZE(loop->requests) == 1)
            break;
        taken_bytes += length;
    }
    return STOP_NONE;
}

/* Send the requests of this turn. The Python code sends what the socket does not take at once. */
enum stop send_requests(struct loop *loop)
{
    Py_ssize_t count = PyList_GET_SIZE(loop->unsent);
    if (!count)
        return STOP_NONE;
    Py_ssize_t unsent_bytes = 0;
    for (Py_ssize_t index = 0; index < count; index++)
        unsent_bytes += PyObject_Length(PyList_GET_ITEM(loop->unsent, index));
    PyObject *result = PyObject_CallOneArg(loop->send, loop->unsent);
    if (!result)
        return after_server_error(STOP_OTHER_WORK);
    Py_ssize_t sent_bytes = PyLong_AsSsize_t(result);
    Py_DECREF(result);
    if (sent_bytes < 0)
        return STOP_RAISE;
    if (sent_bytes < unsent_bytes) {
        loop->stop_bytes = sent_bytes;
        return STOP_PARTLY_SENT;
    }
    if (PyList_SetSlice(loop->unsent, 0, count, NULL) < 0)
        return STOP_RAISE;
    int has_backlog = ask_tls(loop, "backlog");
    if (has_backlog < 0)
        return STOP_RAISE;
    return has_backlog ? STOP_OTHER_WORK : STOP_NONE;
}
