/* The fast path of the chunk server: serves FUSE reads whose chunks are stored locally and intact.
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
#include <sys/uio.h>
#include <unistd.h>

/* The same as in __init__.py. */
#define ALL_CHUNKS UINT32_MAX
#define READ_BYTES_MAX (512 * 1024)
/* The same as in ../blob.py. */
#define CHUNK_BYTES (256 * 1024)
/* Verified chunks in memory: four for each thread. Consecutive reads often need the same chunk. */
#define CACHED_CHUNKS 32
#define HUGE_PAGE_BYTES (2 * 1024 * 1024)
/* A smaller read leaves its chunk in the page cache, because other reads will want the rest. */
#define DIRECT_BYTES_MIN (32 * 1024)
/* Direct I/O must be aligned to this size. */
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
    /* Reference count: the table, and each read in progress. The last release frees the blob. */
    atomic_uint users;
    atomic_bool are_all_allowed;
    atomic_bool is_allowed[];
};

struct answer {
    uint8_t *buffer;
    size_t buffered;
};

/* Replies are copied only from here, so programs get exactly the bytes that were verified. */
static struct chunk {
    pthread_mutex_t lock;
    uint8_t *data;
    /* The size and the digest of `data`. The size is 0 if there is no data. */
    size_t size;
    uint8_t digest[DIGEST_BYTES];
} cache[CACHED_CHUNKS];

typedef void hash_function(const uint8_t *data, size_t size, uint8_t *digest);
static hash_function *hash;

/* The blobs, indexed by the FUSE node id of their files. */
static struct blob **table;
static size_t table_size;
static pthread_mutex_t table_lock = PTHREAD_MUTEX_INITIALIZER;

static uint64_t smaller(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

/* Call this first, with a function that computes BLAKE3. Returns 0, or -1 without memory. */
int reads_init(hash_function *function)
{
    uint8_t *memory = aligned_alloc(HUGE_PAGE_BYTES, CACHED_CHUNKS * CHUNK_BYTES);
    if (memory == NULL)
        return -1;
    madvise(memory, CACHED_CHUNKS * CHUNK_BYTES, MADV_HUGEPAGE);
    for (int at = 0; at < CACHED_CHUNKS; at++)
        cache[at] = (struct chunk){.lock = PTHREAD_MUTEX_INITIALIZER, .data = memory + at * CHUNK_BYTES};
    hash = function;
    return 0;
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
 * the caller. `verified` is a shared mapping with the index, which the caller may unmap afterwards. */
void reads_add(uint32_t file, const char *directory, void *verified, size_t size)
{
    if (strlen(directory) >= DIRECTORY_BYTES)
        return;
    /* With an old size of 0, this maps the same pages again. */
    void *index = mremap(verified, 0, size, MREMAP_MAYMOVE);
    if (index == MAP_FAILED)
        return;
    struct blob *blob = parse_index(index, size);
    if (blob == NULL) {
        munmap(index, size);
        return;
    }
    strcpy(blob->directory, directory);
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

static int open_chunk(const struct blob *blob, const uint8_t *digest)
{
    char path[DIRECTORY_BYTES + 2 * DIGEST_BYTES + 1], *next = stpcpy(path, blob->directory);
    *next++ = '/';
    for (int at = 0; at < DIGEST_BYTES; at++) {
        *next++ = "0123456789abcdef"[digest[at] >> 4];
        *next++ = "0123456789abcdef"[digest[at] & 15];
    }
    *next = 0;
    /* A data worker can put a FIFO here. Then pread() fails. */
    return open(path, O_RDONLY | O_CLOEXEC | O_NOATIME | O_NONBLOCK | O_NOFOLLOW);
}

/* Read a chunk with direct I/O, unless it is in the page cache. Return false if it was not read.
 *
 * A chunk is too short for the kernel to give it large pages, and a disk can take four times as
 * long to fill small pages. The buffer is in huge pages. Also, the data is cached anyway, in the
 * file that a program reads.
 */
static bool read_directly(int file, uint8_t *target, size_t size)
{
    /* struct cachestat_range, and struct cachestat, which begins with the number of cached pages. */
    uint64_t range[2] = {0, size}, pages[5] = {0};
    if (size % BLOCK_BYTES != 0 || syscall(SYS_CACHESTAT, file, range, pages, 0) != 0 || pages[0] > 0 ||
        fcntl(file, F_SETFL, O_DIRECT | O_NOATIME) != 0)
        return false;
    bool is_read = pread(file, target, size, 0) == (ssize_t)size;
    fcntl(file, F_SETFL, O_NOATIME);
    return is_read;
}

/* Fill an entry of the cache from a file, which is -1 if it is missing, and close the file. */
static void load(struct chunk *chunk, int file, size_t size, bool is_direct)
{
    chunk->size = 0;
    if (file < 0)
        return;
    if ((is_direct && read_directly(file, chunk->data, size)) || pread(file, chunk->data, size, 0) == (ssize_t)size) {
        memset(chunk->digest, 0, DIGEST_BYTES); /* in case Python fails */
        hash(chunk->data, chunk->size = size, chunk->digest);
    }
    close(file);
}

static bool holds(const struct chunk *chunk, const uint8_t *digest, size_t size)
{
    return chunk->size == size && memcmp(chunk->digest, digest, DIGEST_BYTES) == 0;
}

/* Append a part of a chunk. */
static bool append_part(struct answer *answer, const struct blob *blob, uint32_t number, uint64_t chunk_bytes,
                        uint64_t offset, size_t size)
{
    if (chunk_bytes > CHUNK_BYTES || (!blob->are_all_allowed && !blob->is_allowed[number]))
        return false;
    const uint8_t *digest = blob->digests + (size_t)number * DIGEST_BYTES;
    /* Consecutive chunks get different entries, and each blob begins at another one. */
    struct chunk *chunk = &cache[(blob->digests[0] + number) % CACHED_CHUNKS];
    pthread_mutex_lock(&chunk->lock);
    if (!holds(chunk, digest, chunk_bytes))
        load(chunk, open_chunk(blob, digest), chunk_bytes, size >= DIRECT_BYTES_MIN);
    bool is_intact = holds(chunk, digest, chunk_bytes);
    if (is_intact)
        memcpy(answer->buffer + answer->buffered, chunk->data + offset, size);
    pthread_mutex_unlock(&chunk->lock);
    answer->buffered += size;
    return is_intact;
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
        if (start < begin || start >= end || !append_part(answer, blob, number, end - begin, start - begin, taken))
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

/* Reply to a read. */
static bool answer_read(int device, struct answer *answer, const struct blob *blob, uint64_t request,
                        uint64_t start, uint32_t wanted)
{
    if (wanted > READ_BYTES_MAX || start > blob->header->device_bytes)
        return false;
    size_t size = smaller(wanted, blob->header->device_bytes - start);
    struct fuse_out_header header = {.len = (uint32_t)(sizeof header + size), .unique = request};
    struct iovec parts[] = {{&header, sizeof header}, {answer->buffer, size}};
    answer->buffered = 0;
    return append_device(answer, blob, start, start + size) && writev(device, parts, 2) == (ssize_t)header.len;
}

/* Read requests into `slot` and serve them, until a request arrives that the caller must serve.
 * Returns 0 in that case, or else the errno of the device. `buffer` must have space for
 * READ_BYTES_MAX bytes.
 */
int reads_serve(int device, void *slot, size_t slot_bytes, uint8_t *buffer)
{
    struct answer answer = {.buffer = buffer};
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
    return error;
}
