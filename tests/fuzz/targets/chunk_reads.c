/* The reads of a blob (prism_agent/data/chunks/reads). An input is a read, as its position in 8 bytes and its
 * size in 4 bytes, and then an index. Each chunk exists, and the first bytes of its digest are its size.
 */
#include "../../../prism_agent/data/chunks/reads/reads.c"

enum { READ_BYTES = 12 };

static uint8_t last_opened[DIGEST_BYTES];

/* A chunk is damaged if the last byte of its digest is 1. */
static void fake_hash(const uint8_t *data, size_t size, uint8_t *digest)
{
    memcpy(digest, last_opened, DIGEST_BYTES);
    digest[0] ^= digest[DIGEST_BYTES - 1] == 1;
}

int fuzz_open(const char *path, int flags, ...)
{
    unsigned size;
    int chunk = memfd_create("chunk", 0);
    if (chunk < 0 || sscanf(path, "/%5x", &size) != 1 || ftruncate(chunk, size) != 0)
        abort();
    for (int at = 0; at < DIGEST_BYTES; at++)
        sscanf(path + 1 + 2 * at, "%2hhx", &last_opened[at]);
    return chunk;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static uint8_t buffer[READ_BYTES_MAX];
    uint64_t start;
    uint32_t wanted;
    if (hash == NULL && reads_init(fake_hash) != 0)
        abort();
    if (size < READ_BYTES)
        return 0;
    memcpy(&start, data, sizeof start);
    memcpy(&wanted, data + sizeof start, sizeof wanted);
    /* A copy is aligned, as a mapped file is. */
    void *index = memcpy(malloc(size - READ_BYTES), data + READ_BYTES, size - READ_BYTES);
    struct blob *blob = parse_index(index, size - READ_BYTES);
    if (blob != NULL) {
        struct answer answer = {.buffer = buffer};
        struct fuse_out_header header;
        int device = memfd_create("device", 0);
        for (uint32_t number = 0; number < blob->header->chunks; number++)
            blob->is_allowed[number] = true;
        bool is_answered = answer_read(device, &answer, blob, 1, start, wanted);
        off_t written = lseek(device, 0, SEEK_END);
        if (!is_answered && written != 0)
            abort(); /* A part of an answer. */
        if (is_answered && (pread(device, &header, sizeof header, 0) != sizeof header || header.len != written ||
                            header.len > sizeof header + wanted ||
                            sizeof header + answer.buffered != header.len))
            abort();
        close(device);
    }
    free(blob);
    free(index);
    return 0;
}
