/* The packing and unpacking of frame headers, which wire.py also has in Python.
 *
 * The decoder only takes valid frames. It stops at any other, and wire.py says what is wrong.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <stdint.h>
#include <string.h>

/* The offsets in a header, whose numbers are big-endian. */
enum { KIND = 3, PAYLOAD = 4, SEQ = 8, LENGTH = 24, FLAGS = 40, CHECKSUM = 44, HEADER_BYTES = 48 };
/* As in wire.py: what a type says of its payload. */
enum { UNKNOWN, BARE, DATA, ANY };

static const uint8_t MAGIC_AND_VERSION[] = {'R', 'F', 1};
static uint32_t crc_tables[4][256];
static PyObject *payload_crc32c, *no_payload;

static uint32_t get32(const uint8_t *at)
{
    return (uint32_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3];
}

static uint64_t get64(const uint8_t *at)
{
    return (uint64_t)get32(at) << 32 | get32(at + 4);
}

static void put32(uint8_t *at, uint32_t value)
{
    at[0] = value >> 24, at[1] = value >> 16, at[2] = value >> 8, at[3] = value;
}

/* Compute a frame's checksum. Return 0 with an exception set if that fails.
 *
 * A call of the library costs five times as much as these 44 bytes do, so it only gets payloads.
 */
static int checksum_of(const uint8_t *header, PyObject *payload, uint32_t *found)
{
    uint32_t crc = UINT32_MAX;
    for (const uint8_t *at = header; at < header + CHECKSUM; at += 4) {
        crc ^= at[0] | at[1] << 8 | at[2] << 16 | (uint32_t)at[3] << 24;
        crc = crc_tables[3][crc & 255] ^ crc_tables[2][crc >> 8 & 255] ^
              crc_tables[1][crc >> 16 & 255] ^ crc_tables[0][crc >> 24];
    }
    *found = ~crc;
    if (!get32(header + PAYLOAD))
        return 1;
    PyObject *args[] = {payload, PyLong_FromUnsignedLong(*found)};
    PyObject *result = args[1] ? PyObject_Vectorcall(payload_crc32c, args, 2, NULL) : NULL;
    if (result)
        *found = PyLong_AsUnsignedLongMask(result);
    Py_XDECREF(args[1]);
    Py_XDECREF(result);
    return result != NULL;
}

/* encode(kind, payload, seq, offset, length, generation, flags) -> bytes */
static PyObject *encode(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    uint8_t header[HEADER_BYTES];
    uint64_t given[7];
    uint32_t checksum;
    if (count != 7)
        return PyErr_Format(PyExc_TypeError, "7 arguments are needed");
    for (int at = 0; at < 7; at++) {
        given[at] = at == 1 ? (uint64_t)PyObject_Length(args[1]) : PyLong_AsUnsignedLongLong(args[at]);
        if (given[at] == UINT64_MAX && PyErr_Occurred())
            return NULL;
    }
    if (given[0] > UINT8_MAX || given[1] > UINT32_MAX || given[6] > UINT32_MAX)
        return PyErr_Format(PyExc_OverflowError, "a number does not fit its field");
    memcpy(header, MAGIC_AND_VERSION, KIND);
    header[KIND] = given[0];
    put32(header + PAYLOAD, given[1]);
    for (int at = 0; at < 4; at++) {
        put32(header + SEQ + 8 * at, given[2 + at] >> 32);
        put32(header + SEQ + 8 * at + 4, given[2 + at]);
    }
    put32(header + FLAGS, given[6]);
    if (!checksum_of(header, args[1], &checksum))
        return NULL;
    put32(header + CHECKSUM, checksum);
    return PyBytes_FromStringAndSize((char *)header, HEADER_BYTES);
}

/* Append a frame's tuple. Return 0 with an exception set if that fails. */
static int append_frame(PyObject *frames, PyObject *kind, const uint8_t *header, PyObject *payload)
{
    PyObject *frame = PyTuple_New(7);
    if (!frame)
        return 0;
    int is_whole = 1;
    PyTuple_SET_ITEM(frame, 0, Py_NewRef(kind));
    for (int at = 0; at < 5; at++) {
        uint64_t value = at < 4 ? get64(header + SEQ + 8 * at) : get32(header + FLAGS);
        PyObject *number = PyLong_FromUnsignedLongLong(value);
        PyTuple_SET_ITEM(frame, 1 + at, number);
        is_whole &= number != NULL;
    }
    PyTuple_SET_ITEM(frame, 6, Py_NewRef(payload));
    is_whole = is_whole && !PyList_Append(frames, frame);
    Py_DECREF(frame);
    return is_whole;
}

/* decode(buffer, start, end, payload_bytes_max, types, rules, frames) -> the next frame's start
 *
 * `buffer` is a memoryview of bytes. `types` and `rules` have an element for each of 256 numbers.
 */
static PyObject *decode(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t count)
{
    if (count != 7 || !PyMemoryView_Check(args[0]) || !PyTuple_Check(args[4]) ||
        PyTuple_GET_SIZE(args[4]) != 256 || !PyBytes_Check(args[5]) ||
        PyBytes_GET_SIZE(args[5]) != 256 || !PyList_Check(args[6]))
        return PyErr_Format(PyExc_TypeError, "the arguments do not fit");
    Py_ssize_t start = PyLong_AsSsize_t(args[1]), end = PyLong_AsSsize_t(args[2]);
    Py_ssize_t payload_bytes_max = PyLong_AsSsize_t(args[3]);
    Py_buffer view;
    if (PyErr_Occurred() || PyObject_GetBuffer(args[0], &view, PyBUF_SIMPLE))
        return NULL;
    int is_sound = start >= 0 && end >= 0 && end <= view.len && payload_bytes_max >= 0;
    if (!is_sound)
        PyErr_SetString(PyExc_ValueError, "the range is not inside the buffer");
    while (is_sound && end - start >= HEADER_BYTES) {
        const uint8_t *header = (uint8_t *)view.buf + start;
        uint32_t size = get32(header + PAYLOAD), checksum;
        Py_ssize_t body = start + HEADER_BYTES;
        char rule = PyBytes_AS_STRING(args[5])[header[KIND]];
        int fits = rule == DATA ? size == get64(header + LENGTH) : rule == BARE ? !size : rule == ANY;
        if (memcmp(header, MAGIC_AND_VERSION, KIND) || !fits ||
            size > (size_t)Py_MIN(payload_bytes_max, end - body))
            break;
        PyObject *payload = size ? PySequence_GetSlice(args[0], body, body + size) : Py_NewRef(no_payload);
        is_sound = payload && checksum_of(header, payload, &checksum);
        int is_valid = is_sound && checksum == get32(header + CHECKSUM);
        if (is_valid)
            is_sound = append_frame(args[6], PyTuple_GET_ITEM(args[4], header[KIND]), header, payload);
        Py_XDECREF(payload);
        if (!is_valid)
            break;
        start = body + size;
    }
    PyBuffer_Release(&view);
    return is_sound ? PyLong_FromSsize_t(start) : NULL;
}

static PyMethodDef functions[] = {
    {"encode", (PyCFunction)(void (*)(void))encode, METH_FASTCALL, NULL},
    {"decode", (PyCFunction)(void (*)(void))decode, METH_FASTCALL, NULL},
    {NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "_wire",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__wire(void)
{
    /* Table n advances the CRC-32C of a byte over n further bytes of zeroes. */
    for (int table = 0; table < 4; table++) {
        for (uint32_t byte = 0; byte < 256; byte++) {
            uint32_t crc = byte;
            for (int bit = 0; bit < 8 * (table + 1); bit++)
                crc = crc >> 1 ^ (crc & 1 ? 0x82F63B78 : 0);
            crc_tables[table][byte] = crc;
        }
    }
    PyObject *library = PyImport_ImportModule("crc32c");
    payload_crc32c = library ? PyObject_GetAttrString(library, "crc32c") : NULL;
    Py_XDECREF(library);
    no_payload = payload_crc32c ? PyMemoryView_FromMemory("", 0, PyBUF_READ) : NULL;
    return no_payload ? PyModule_Create(&definition) : NULL;
}
