/* Both sides of an HTTP/2 connection (prism_daemon_base/grpc_server/http2/connection.c).
 *
 * An input begins with SCRIPT_BYTES that say what this side does, and on which side it is. The rest is what
 * the other side sends, after its preface.
 */
/* It adds 0 to a null pointer for an empty text, which clang reports, but C2y allows. */
#pragma clang attribute push(__attribute__((no_sanitize("pointer-overflow"))), apply_to = function)
#include "../../../prism_daemon_base/grpc_server/http2/connection.c"
#pragma clang attribute pop

enum { SCRIPT_BYTES = 16, MESSAGE_MAX = 100000, STORED_MAX = 200000, CALLS_MAX = 10 };

/* Copy a message as Python does, so that the sanitiser checks its memory. */
static void read_joined(const uint8_t *prefix) {
    static volatile uint8_t copy[MESSAGE_MAX];
    size_t size = (size_t)prefix[1] << 24 | prefix[2] << 16 | prefix[3] << 8 | prefix[4];
    if (size > MESSAGE_MAX)
        abort();
    for (size_t i = 0; i < size; i++)
        copy[i] = prefix[PREFIX_BYTES + i];
}

/* Check that the events can be parsed, and return the call of the last one. */
static int32_t read_events(struct connection *connection, int32_t call) {
    const uint8_t *data;
    size_t size = prism_http2_events(connection, &data), position = 0;
    while (position < size) {
        struct event event;
        memcpy(&event, data + position, sizeof event);
        position += sizeof event + event.size;
        if (event.type > EVENT_JOINED_MESSAGE || position > size)
            abort();
        if (event.type == EVENT_MESSAGE && event.size > MESSAGE_MAX)
            abort();
        if (event.type == EVENT_JOINED_MESSAGE)
            read_joined((const uint8_t *)(intptr_t)event.value);
        if (event.type != EVENT_STOP_ACKED)
            call = event.call;
    }
    return call;
}

static void act(struct connection *connection, int32_t call, uint8_t step) {
    static const uint8_t headers[] = "grpc-status\0000\0x-a\0b";
    static const uint8_t message[70000];
    size_t size = step >> 4;
    switch (step & 15) {
    case 0:
        prism_http2_start(connection, call, headers, sizeof headers);
        break;
    case 1:
        prism_http2_write(connection, call, message, size, 1);
        break;
    case 2:
        prism_http2_write(connection, call, message, size * 4600, 0);
        break;
    case 3:
        prism_http2_finish(connection, call, headers, sizeof headers);
        break;
    case 4:
        prism_http2_hold(connection, call, size & 1);
        break;
    case 5:
        prism_http2_refuse(connection, call, headers, sizeof headers, message, size * 10);
        break;
    case 6:
        prism_http2_ping(connection);
        break;
    case 7:
        prism_http2_announce_stop(connection);
        break;
    case 8:
        prism_http2_stop(connection);
        break;
    default:
        break; /* Read more first. */
    }
}

/* Read all output, as the agent does for a client that reads fast. */
static bool send_all(struct connection *connection) {
    const uint8_t *data;
    ssize_t size;
    while ((size = prism_http2_output(connection, &data, 65536)) > 0)
        continue;
    return size == 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    static const uint8_t preface[] = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    static const uint8_t settings[9] = {0, 0, 0, 4};
    static const uint8_t request[] = ":method\0POST\0:scheme\0http\0:path\0/a.B/C\0:authority\0a";
    if (size < SCRIPT_BYTES)
        return 0;
    const uint8_t *script = data, *end = data + size;
    data += SCRIPT_BYTES;
    size_t stored = 0, piece = 1 + (script[0] >> 1) * 8;
    bool is_client = script[0] & 1;
    bool is_anonymous = !is_client && script[1] & 1;
    struct connection *connection =
        prism_http2_open(is_client ? 0 : CALLS_MAX, MESSAGE_MAX, STORED_MAX, &stored, is_anonymous);
    if (!is_client)
        prism_http2_receive(connection, preface, sizeof preface - 1);
    prism_http2_receive(connection, settings, sizeof settings);
    int32_t call = 1;
    for (int i = 0; is_client && i < 3; i++)
        prism_http2_call(connection, request, sizeof request);
    for (size_t step = 1; data < end && send_all(connection) && !prism_http2_is_over(connection); step++) {
        size_t next = (size_t)(end - data) < piece ? (size_t)(end - data) : piece;
        /* A copy of its own, so that the sanitiser sees a read beyond its end. */
        uint8_t *copy = malloc(next);
        memcpy(copy, data, next);
        bool is_open = prism_http2_receive(connection, copy, next) == 0;
        free(copy);
        data += next;
        call = read_events(connection, call);
        if (!is_open)
            break;
        act(connection, call, script[step % SCRIPT_BYTES]);
        /* A call that exceeds the limit is reset at once. The last piece may be in addition. */
        if (stored > STORED_MAX + piece)
            abort();
    }
    prism_http2_close(connection);
    if (stored != 0)
        abort();
    return 0;
}
