/* The fast path of the chunk server: serves FUSE reads whose chunks are stored locally and verified.
 * It passes all other requests, and all reads that fail, to ../server.py.
 *
 * An index can come from a hostile node. Its format is that of `Index` in ../blob.py.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

/* The same as in __init__.py. */
#define ALL_CHUNKS UINT32_MAX
#define READ_BYTES_MAX (512 * 1024)
/* Parts of at least this size are spliced through a pipe, which saves a copy. Smaller parts would
 * fill the pipe too soon. */
#define SPLICE_BYTES_MIN (32 * 1024)
/* Direct I/O must be aligned to this size. The value is the same as in __init__.py. */
#define BLOCK_BYTES 4096
/* The number of cachestat(), which was added in Linux 6.5. It is the same on all architectures. */
#define SYS_CACHESTAT 451
#define DIGEST_BYTES 32
/* Enough for "blobs/" and an id. */
#define DIRECTORY_BYTES 80

struct index_header {
    char magic[8];
    uint64_t content_bytes, device_bytes;
    uint32_t chunks, extents;
};

struct extent {
    uint64_t on_device, in_stream, size;
};

struct blob {
    char directory[DIRECTORY_BYTES];
    /* The mapped index, and its parts. */
    const struct index_header *header;
    size_t index_bytes;
    const uint64_t *ends;
    const uint8_t *digests;
    const struct extent *extents;
    /* A chunk file with this modification time has been verified. */
    int64_t checked_s;
    /* Reference count: the table, and each read in progress. The last release frees the blob. */
    atomic_uint users;
    atomic_bool are_all_allowed;
    atomic_bool is_allowed[];
};

/* A reply consists of the data in the pipe, followed by the data in the buffer. */
struct answer {
    uint8_t *buffer;
    /* The block-aligned start of the data in the buffer. The reply header comes before it. */
    uint8_t *data;
    size_t buffered, piped;
    /* -1 until it is needed. */
    int pipe[2];
    /* The number of the chunk that was read last, and its descriptor (-1 if none is open). */
    uint32_t number;
    int chunk;
};

/* The blobs, indexed by the FUSE node id of their files. */
static struct blob **table;
static size_t table_size;
static pthread_mutex_t table_lock = PTHREAD_MUTEX_INITIALIZER;

static uint64_t smaller(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

/* ── blobs ── */

/* Return a blob with a reference count of 1; NULL if the index has a wrong size. */
static struct blob *parse_index(const void *index, size_t size)
{
    const struct index_header *header = index;
    if (size < sizeof *header || size - sizeof *header != (uint64_t)header->chunks * (8 + DIGEST_BYTES) +
                                                              (uint64_t)header->extents * sizeof(struct extent))
        return NULL;
    struct blob *blob = calloc(1, sizeof *blob + header->chunks * sizeof(atomic_bool));
    if (blob == NULL)
        return NULL;
    blob->header = header;
    blob->index_bytes = size;
    blob->ends = (const uint64_t *)(header + 1);
    blob->digests = (const uint8_t *)(blob->ends + header->chunks);
    blob->extents = (const struct extent *)(blob->digests + (size_t)header->chunks * DIGEST_BYTES);
    blob->users = 1;
    return blob;
}

/* Return the blob of a file, or NULL if there is none. The caller must call release(). */
static struct blob *acquire(uint64_t file)
{
    pthread_mutex_lock(&table_lock);
    struct blob *blob = file < table_size ? table[file] : NULL;
    if (blob != NULL)
        blob->users++;
    pthread_mutex_unlock(&table_lock);
    return blob;
}

static void release(struct blob *blob)
{
    if (blob != NULL && --blob->users == 0) {
        munmap((void *)blob->header, blob->index_bytes);
        free(blob);
    }
}

/* Replace or remove the blob of a file. */
static void replace(uint32_t file, struct blob *blob)
{
    pthread_mutex_lock(&table_lock);
    size_t size = 2 * (size_t)file + 1;
    struct blob **larger = file < table_size ? NULL : realloc(table, size * sizeof *table);
    if (larger != NULL) {
        memset(larger + table_size, 0, (size - table_size) * sizeof *table);
        table = larger;
        table_size = size;
    }
    struct blob *unused = blob;
    if (file < table_size) {
        unused = table[file];
        table[file] = blob;
    }
    pthread_mutex_unlock(&table_lock);
    release(unused);
}

/* Register the blob in a directory as a file. If that fails, all reads of the file are passed to
 * the caller. */
void reads_add(uint32_t file, const char *directory, int64_t checked_s)
{
    char path[DIRECTORY_BYTES + sizeof "/index"];
    if (strlen(directory) >= DIRECTORY_BYTES)
        return;
    snprintf(path, sizeof path, "%s/index", directory);
    int descriptor = open(path, O_RDONLY | O_CLOEXEC);
    if (descriptor < 0)
        return;
    size_t size = (size_t)lseek(descriptor, 0, SEEK_END);
    void *index = mmap(NULL, size, PROT_READ, MAP_SHARED, descriptor, 0);
    close(descriptor);
    if (index == MAP_FAILED)
        return;
    struct blob *blob = parse_index(index, size);
    if (blob == NULL) {
        munmap(index, size);
        return;
    }
    strcpy(blob->directory, directory);
    blob->checked_s = checked_s;
    replace(file, blob);
}

/* Allow the fast path to read one chunk of a file, or ALL_CHUNKS. Until then, reads of that chunk
 * are passed to the caller. */
void reads_allow(uint32_t file, uint32_t number)
{
    struct blob *blob = acquire(file);
    if (blob != NULL && number == ALL_CHUNKS)
        blob->are_all_allowed = true;
    else if (blob != NULL && number < blob->header->chunks)
        blob->is_allowed[number] = true;
    release(blob);
}

/* Forget the blob of a file. */
void reads_remove(uint32_t file)
{
    replace(file, NULL);
}

/* ── replies ── */

static void close_descriptor(int *descriptor)
{
    if (*descriptor >= 0)
        close(*descriptor);
    *descriptor = -1;
}

static bool open_chunk(struct answer *answer, const struct blob *blob, uint32_t number, uint64_t size)
{
    if (answer->chunk >= 0 && answer->number == number)
        return true;
    close_descriptor(&answer->chunk);
    if (!blob->are_all_allowed && !blob->is_allowed[number])
        return false;
    char path[DIRECTORY_BYTES + 2 * DIGEST_BYTES + 1], *next = stpcpy(path, blob->directory);
    const uint8_t *digest = blob->digests + (size_t)number * DIGEST_BYTES;
    *next++ = '/';
    for (int at = 0; at < DIGEST_BYTES; at++) {
        *next++ = "0123456789abcdef"[digest[at] >> 4];
        *next++ = "0123456789abcdef"[digest[at] & 15];
    }
    *next = 0;
    struct stat status;
    answer->number = number;
    answer->chunk = open(path, O_RDONLY | O_CLOEXEC | O_NOATIME);
    return answer->chunk >= 0 && fstat(answer->chunk, &status) == 0 && (uint64_t)status.st_size == size &&
           status.st_mtim.tv_sec == blob->checked_s && status.st_mtim.tv_nsec == 0;
}

/* Move the buffer into the pipe. A full pipe is a failure, because no other thread would empty it. */
static bool flush(struct answer *answer)
{
    if (answer->pipe[0] < 0) {
        if (pipe2(answer->pipe, O_CLOEXEC | O_NONBLOCK) != 0)
            return false;
        fcntl(answer->pipe[0], F_SETPIPE_SZ, 2 * READ_BYTES_MAX);
    }
    size_t size = answer->buffered;
    answer->piped += size;
    const uint8_t *start = answer->buffer;
    answer->buffer = answer->data;
    answer->buffered = 0;
    return size == 0 || write(answer->pipe[1], start, size) == (ssize_t)size;
}

/* Read a part of the open chunk with direct I/O, unless it is already in the page cache. Return
 * false if the part was not read.
 *
 * A chunk is too short for the kernel to give it large pages, and a disk can take four times as
 * long to fill small pages. The buffer is in huge pages. Also, the data is cached anyway, in the
 * file that a program reads.
 */
static bool read_directly(struct answer *answer, off_t offset, size_t size)
{
    uint8_t *target = answer->buffer + answer->buffered;
    /* struct cachestat_range, and struct cachestat, which begins with the number of cached pages. */
    uint64_t range[2] = {(uint64_t)offset, size}, pages[5] = {0};
    if (((uintptr_t)target | (uint64_t)offset | size) % BLOCK_BYTES != 0 ||
        syscall(SYS_CACHESTAT, answer->chunk, range, pages, 0) != 0 || pages[0] > 0 ||
        fcntl(answer->chunk, F_SETFL, O_DIRECT | O_NOATIME) != 0)
        return false;
    bool is_read = pread(answer->chunk, target, size, offset) == (ssize_t)size;
    fcntl(answer->chunk, F_SETFL, O_NOATIME);
    answer->buffered += is_read ? size : 0;
    return is_read;
}

/* Append a part of the open chunk. */
static bool append_part(struct answer *answer, off_t offset, size_t size)
{
    if (size < SPLICE_BYTES_MIN) {
        answer->buffered += size;
        return pread(answer->chunk, answer->buffer + answer->buffered - size, size, offset) == (ssize_t)size;
    }
    if (read_directly(answer, offset, size))
        return true;
    if (!flush(answer))
        return false;
    answer->piped += size;
    for (ssize_t moved; size > 0; size -= (size_t)moved)
        if ((moved = splice(answer->chunk, &offset, answer->pipe[1], NULL, size, SPLICE_F_NONBLOCK)) <= 0)
            return false;
    return true;
}

static void append_zeros(struct answer *answer, size_t size)
{
    memset(answer->buffer + answer->buffered, 0, size);
    answer->buffered += size;
}

/* Append a part of the stream of chunks. */
static bool append_stream(struct answer *answer, const struct blob *blob, uint64_t start, uint64_t size)
{
    uint32_t number = 0;
    for (uint32_t end = blob->header->chunks; number < end;) {
        uint32_t middle = number + (end - number) / 2;
        if (blob->ends[middle] <= start)
            number = middle + 1;
        else
            end = middle;
    }
    for (; size > 0; number++) {
        if (number >= blob->header->chunks)
            return false;
        uint64_t begin = number > 0 ? blob->ends[number - 1] : 0, end = blob->ends[number];
        uint64_t taken = smaller(size, end - start);
        if (start < begin || start >= end || !open_chunk(answer, blob, number, end - begin) ||
            !append_part(answer, (off_t)(start - begin), taken))
            return false;
        start += taken;
        size -= taken;
    }
    return true;
}

/* Append a part of the device. */
static bool append_device(struct answer *answer, const struct blob *blob, uint64_t start, uint64_t end)
{
    /* The last extent that begins at `start` or before, or else the first one. */
    uint32_t number = 0;
    for (uint32_t after = blob->header->extents; after - number > 1;) {
        uint32_t middle = number + (after - number) / 2;
        if (blob->extents[middle].on_device <= start)
            number = middle;
        else
            after = middle;
    }
    for (; number < blob->header->extents && blob->extents[number].on_device < end; number++) {
        const struct extent *extent = &blob->extents[number];
        if (extent->on_device > start) {
            append_zeros(answer, extent->on_device - start);
            start = extent->on_device;
        }
        uint64_t skipped = start - extent->on_device;
        if (skipped >= extent->size)
            continue;
        uint64_t size = smaller(extent->size - skipped, end - start);
        if (extent->in_stream > UINT64_MAX - skipped || !append_stream(answer, blob, extent->in_stream + skipped, size))
            return false;
        start += size;
    }
    append_zeros(answer, end - start);
    return true;
}

/* Reply to a read. After a failure, the pipe can hold a partial reply. */
static bool answer_read(int device, struct answer *answer, const struct blob *blob, uint64_t request,
                        uint64_t start, uint32_t wanted)
{
    if (wanted > READ_BYTES_MAX || start > blob->header->device_bytes)
        return false;
    size_t size = smaller(wanted, blob->header->device_bytes - start);
    struct fuse_out_header header = {.len = (uint32_t)(sizeof header + size), .unique = request};
    answer->buffer = answer->data - sizeof header;
    memcpy(answer->buffer, &header, sizeof header);
    answer->buffered = sizeof header;
    answer->piped = 0;
    bool is_complete = append_device(answer, blob, start, start + size);
    close_descriptor(&answer->chunk);
    if (!is_complete)
        return false;
    if (answer->piped == 0)
        return write(device, answer->buffer, header.len) == (ssize_t)header.len;
    return flush(answer) && splice(answer->pipe[0], NULL, device, NULL, header.len, 0) == (ssize_t)header.len;
}

/* Read requests into `slot` and serve them, until a request arrives that the caller must serve.
 * Returns 0 in that case, or else the errno of the device. `buffer` must have space for BLOCK_BYTES
 * + READ_BYTES_MAX bytes.
 */
int reads_serve(int device, void *slot, size_t slot_bytes, uint8_t *buffer)
{
    struct answer answer = {.data = buffer + BLOCK_BYTES, .pipe = {-1, -1}, .chunk = -1};
    struct fuse_in_header *header = slot;
    const struct fuse_read_in *body = (const struct fuse_read_in *)(header + 1);
    /* The kernel refuses a small read buffer, so add `buffer`, although every relevant request fits
     * into the slot. */
    struct iovec parts[] = {{slot, slot_bytes}, {buffer, READ_BYTES_MAX}};
    int error = 0;
    for (bool is_answered = true; is_answered;) {
        if (readv(device, parts, 2) < 0) {
            error = errno;
            break;
        }
        struct blob *blob = header->opcode == FUSE_READ ? acquire(header->nodeid) : NULL;
        is_answered = blob != NULL && answer_read(device, &answer, blob, header->unique, body->offset, body->size);
        release(blob);
        if (is_answered)
            *header = (struct fuse_in_header){0};
    }
    close_descriptor(&answer.pipe[0]);
    close_descriptor(&answer.pipe[1]);
    return error;
}
