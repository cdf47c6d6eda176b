/* A quick form of the backing's checks after reads and syncs (repl/disk/replica/checks.py).
 *
 * It can only show that nothing has happened. After the first doubt, Python's checks judge.
 */

#include "lane.h"

#include <fcntl.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* Beyond the end of any file, so that `sync_file_range` has nothing to wait for. */
static const off_t PAST_END_OFFSET = (off_t)1 << 62;

bool checks_take(Checks *checks, PyObject *fields)
{
    const char *marker;
    Py_ssize_t marker_bytes;
    if (!PyArg_Parse(fields, "(ipLiLy#)", &checks->writeback_fd, &checks->is_device,
                     &checks->size_bytes, &checks->memory_fd, &checks->marker_address, &marker,
                     &marker_bytes))
        return false;
    if (marker_bytes > MARKER_BYTES_MAX) {
        PyErr_SetString(PyExc_ValueError, "the marker is too long");
        return false;
    }
    checks->marker_bytes = (size_t)marker_bytes;
    memcpy(checks->marker, marker, checks->marker_bytes);
    return true;
}

static bool is_marker_intact(const Checks *checks)
{
    uint8_t found[MARKER_BYTES_MAX];
    size_t count = checks->marker_bytes;
    if (!count)
        return true;
    if (pread(checks->memory_fd, found, count, checks->marker_address) != (ssize_t)count)
        return false;
    return memcmp(found, checks->marker, count) == 0;
}

static bool has_its_size(const Checks *checks)
{
    struct statx known;
    if (checks->is_device)
        return lseek(checks->writeback_fd, 0, SEEK_END) >= checks->size_bytes;
    if (statx(checks->writeback_fd, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_SIZE, &known))
        return false;
    return known.stx_mask & STATX_SIZE && (long long)known.stx_size >= checks->size_bytes;
}

bool checks_pass(Checks *checks, bool with_size)
{
    /* The kernel reports a writeback error only once for each open file, so a doubt must last. */
    if (checks->has_doubt || !is_marker_intact(checks) ||
        sync_file_range(checks->writeback_fd, PAST_END_OFFSET, 1, SYNC_FILE_RANGE_WAIT_BEFORE) ||
        (with_size && !has_its_size(checks)))
        checks->has_doubt = true;
    return !checks->has_doubt;
}
