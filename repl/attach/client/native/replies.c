/* From the server to the kernel: successful replies, as in replay_buffer.py and fuse_file.py. */

#include "relay.h"

#include <endian.h>
#include <errno.h>
#include <linux/fuse.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

enum {
    NBD_SIMPLE_REPLY_MAGIC = 0x67446698,
    /* The most replies in one receive. The kernel has no more requests in the background. */
    BATCH_REPLIES_MAX = 256,
    /* As in replay_buffer.py. */
    RECEIVE_BYTES = 256 << 10,
};

/* An NBD simple reply's header. Its numbers are big-endian. */
struct nbd_reply {
    uint32_t magic;
    uint32_t error;
    uint64_t cookie;
};

/* The complete replies at the start of the buffer. Each request is borrowed from `requests`. */
struct batch {
    int count;
    Py_ssize_t bytes;
    PyObject *requests[BATCH_REPLIES_MAX];
};

/* Return the request that a reply answers successfully, or else NULL. */
static PyObject *request_of(const struct loop *loop, const char *reply)
{
    struct nbd_reply header;
    memcpy(&header, reply, sizeof header);
    if (be32toh(header.magic) != NBD_SIMPLE_REPLY_MAGIC || header.error)
        return NULL;
    PyObject *cookie = PyBytes_FromStringAndSize((char *)&header.cookie, sizeof header.cookie);
    PyObject *request = cookie ? PyDict_GetItemWithError(loop->requests, cookie) : NULL;
    Py_XDECREF(cookie);
    return request;
}

/* Return whether a batch has a reply to this request already. */
static bool is_in_batch(const struct batch *batch, const PyObject *request)
{
    for (int index = 0; index < batch->count; index++) {
        if (batch->requests[index] == request)
            return true;
    }
    return false;
}

/* Find the complete replies, and change nothing. Return false if any header is not ordinary. */
static bool find_batch(const struct loop *loop, struct batch *batch)
{
    const Py_ssize_t header_bytes = sizeof(struct nbd_reply);
    batch->count = 0;
    batch->bytes = 0;
    while (loop->held_bytes - batch->bytes >= header_bytes) {
        PyObject *request = request_of(loop, (char *)loop->replies.buf + batch->bytes);
        if (!request || is_in_batch(batch, request) || batch->count == BATCH_REPLIES_MAX)
            return false;
        Py_ssize_t reply_bytes = header_bytes + read_bytes_of(request);
        /* The Python code enlarges the buffer if a reply and the next header do not fit. */
        if (reply_bytes > loop->held_bytes - batch->bytes)
            return reply_bytes + header_bytes <= loop->replies.len;
        batch->requests[batch->count] = request;
        batch->count++;
        batch->bytes += reply_bytes;
    }
    return true;
}

/* Give the kernel its reply, and take the request out of the replay buffer. */
static enum stop answer(struct loop *loop, PyObject *request, struct iovec data)
{
    const struct nbd_request *asked = (struct nbd_request *)PyBytes_AS_STRING(request);
    struct fuse_write_out written = {.size = (uint32_t)(PyBytes_GET_SIZE(request) - sizeof *asked)};
    struct iovec body = written.size ? (struct iovec){&written, sizeof written} : data;
    struct fuse_out_header header = {
        .len = (uint32_t)(sizeof header + body.iov_len),
        .unique = asked->cookie,
    };
    struct iovec pieces[] = {{&header, sizeof header}, body};
    ssize_t result = TEMP_FAILURE_RETRY(writev(loop->fuse_fd, pieces, 2));
    if (result < 0 && after_fuse_error() == STOP_RAISE)
        return STOP_RAISE;
    loop->free_bytes += PyBytes_GET_SIZE(request) + (Py_ssize_t)data.iov_len;
    PyObject *cookie = PyBytes_FromStringAndSize((char *)&header.unique, sizeof header.unique);
    bool is_retired = cookie && PyDict_DelItem(loop->requests, cookie) == 0;
    Py_XDECREF(cookie);
    return is_retired ? STOP_NONE : STOP_RAISE;
}

/* Pass on all complete replies, or none. The beginning of the next one moves to the front. */
static enum stop pass_on(struct loop *loop)
{
    struct batch batch;
    if (!find_batch(loop, &batch))
        return PyErr_Occurred() ? STOP_RAISE : STOP_OTHER_WORK;
    char *reply = loop->replies.buf;
    for (int index = 0; index < batch.count; index++) {
        PyObject *request = batch.requests[index];
        struct iovec data = {reply + sizeof(struct nbd_reply), read_bytes_of(request)};
        if (answer(loop, request, data) == STOP_RAISE)
            return STOP_RAISE;
        reply += sizeof(struct nbd_reply) + data.iov_len;
    }
    loop->held_bytes -= batch.bytes;
    if (batch.count)
        memmove(loop->replies.buf, reply, (size_t)loop->held_bytes);
    return STOP_NONE;
}

/* Return the place for the server's next bytes, as `ReplayBuffer.space` does. */
static struct iovec space_of(const struct loop *loop)
{
    const Py_ssize_t header_bytes = sizeof(struct nbd_reply);
    char *buffer = loop->replies.buf;
    PyObject *awaited = loop->held_bytes >= header_bytes ? request_of(loop, buffer) : NULL;
    Py_ssize_t end = Py_MAX(RECEIVE_BYTES, awaited ? 2 * header_bytes + read_bytes_of(awaited) : 0);
    assert(loop->held_bytes < end && end <= loop->replies.len);
    return (struct iovec){buffer + loop->held_bytes, (size_t)(end - loop->held_bytes)};
}

/* Receive once without TLS, and otherwise like `tls_receive`. */
static size_t receive_plain(int fd, struct iovec space, bool *has_ended)
{
    ssize_t count = recv(fd, space.iov_base, space.iov_len, 0);
    if (count < 0 && (errno == EAGAIN || errno == EINTR))
        return 0;
    if (count < 0)
        PyErr_SetFromErrno(PyExc_OSError);
    *has_ended = count <= 0;
    return (size_t)Py_MAX(count, 0);
}

/* Receive once, behind the bytes that are held, and pass on what is then complete. */
static enum stop receive(struct loop *loop)
{
    struct iovec space = space_of(loop);
    if (PyErr_Occurred())
        return STOP_RAISE;
    bool has_ended = false;
    size_t count = loop->tls == Py_None
                       ? receive_plain(loop->server_fd, space, &has_ended)
                       : tls_receive(&loop->session, loop->server_fd, &space, 1, &has_ended);
    if (PyErr_Occurred())
        return after_server_error(STOP_NONE);
    loop->held_bytes += (Py_ssize_t)count;
    enum stop stop = pass_on(loop);
    return stop == STOP_NONE && has_ended ? STOP_SERVER_FAILED : stop;
}

/* Take what the server has sent. `poll` does not see the bytes that wait in a TLS session. */
enum stop take_replies(struct loop *loop)
{
    int is_flooded = ask_tls(loop, "is_flooded");
    if (is_flooded)
        return is_flooded < 0 ? STOP_RAISE : STOP_OTHER_WORK;
    enum stop stop = receive(loop);
    while (stop == STOP_NONE && loop->session.may_have_more)
        stop = receive(loop);
    return stop;
}
