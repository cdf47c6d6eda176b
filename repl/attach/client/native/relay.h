/* What the files of the relay's native loop share. See docs/internals/attach.md. */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "../../../system/tls/session.h"

#include <stdbool.h>
#include <stdint.h>

/* Why the loop has returned. `Stop` in __init__.py has the same values, and explains them. */
enum stop {
    STOP_NONE,
    STOP_OTHER_WORK,
    STOP_OTHER_REQUEST,
    STOP_PARTLY_SENT,
    STOP_SERVER_FAILED,
    STOP_RAISE, /* an exception is set, and it ends the relay */
};

/* One run of the loop. Every object and buffer in it belongs to the Python code. */
struct loop {
    int fuse_fd;
    int link_fd;
    int server_fd;
    PyObject *send;
    PyObject *tls;        /* the TlsSocket, or None */
    PyObject *after_read; /* ReadPolling.after_read, or None */
    PyObject *requests;   /* ReplayBuffer.requests */
    PyObject *unsent;
    Tls session;
    Py_buffer message; /* for one message of the kernel */
    Py_buffer replies; /* for the server's bytes */

    long long free_bytes;   /* ReplayBuffer.free_bytes */
    Py_ssize_t held_bytes;  /* at the start of `replies`: received, and not passed on */
    Py_ssize_t stop_bytes;  /* the length of the other request, or how much was sent */
    bool has_lone_read;
};

/* An NBD request's header. Its numbers are big-endian. */
struct nbd_request {
    uint32_t magic;
    uint16_t flags;
    uint16_t command;
    uint64_t cookie;
    uint64_t offset;
    uint32_t length;
} __attribute__((packed));

enum { NBD_CMD_READ = 0, NBD_CMD_WRITE = 1, NBD_CMD_FLUSH = 3 };

/* requests.c */
uint32_t read_bytes_of(PyObject *request);
enum stop take_requests(struct loop *loop);
enum stop send_requests(struct loop *loop);

/* replies.c */
enum stop take_replies(struct loop *loop);

/* loop.c */
enum stop after_fuse_error(void);
enum stop after_server_error(enum stop if_it_would_block);
int ask_tls(const struct loop *loop, const char *property);
