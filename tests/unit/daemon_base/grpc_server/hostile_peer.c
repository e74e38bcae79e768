/* Plays clients and servers that send anything, against the other side of a connection.
 *
 * usage: hostile_peer SEED ROUNDS
 *
 * nghttp2 produces a valid client, and connection.c a valid server. Their bytes are sometimes changed, cut
 * or repeated. The other side answers with random calls of its functions. Sanitisers end the program at the
 * first fault.
 */
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

static uint32_t state;
static bool has_little_memory;

static uint32_t random_below(uint32_t limit) {
    state ^= state << 13;
    state ^= state >> 17;
    state ^= state << 5;
    return state % limit;
}

static void *allocate(void *old, size_t size) {
    return has_little_memory && random_below(300) == 0 ? NULL : realloc(old, size);
}

#define realloc allocate
#include "../../../../prism_daemon_base/grpc_server/http2/connection.c"
#undef realloc

/* What all connections have stored, and what the unauthenticated ones have stored. */
static size_t stored_by_all, stored_by_anonymous;

static void end_upload(nghttp2_session *session, int32_t id, uint32_t *flags) {
    nghttp2_nv trailer = {(uint8_t *)"x-a", (uint8_t *)"b", 3, 1, 0};
    *flags |= NGHTTP2_DATA_FLAG_EOF;
    if (random_below(4) == 0 && nghttp2_submit_trailer(session, id, &trailer, 1) == 0)
        *flags |= NGHTTP2_DATA_FLAG_NO_END_STREAM;
}

static ssize_t read_upload(
    nghttp2_session *session, int32_t id, uint8_t *target, size_t size, uint32_t *flags,
    nghttp2_data_source *source, void *data) {
    (void)session, (void)id, (void)source, (void)data;
    size = random_below(size + 1);
    memset(target, 0, size);
    for (size_t i = 0; i < size; i += 1 + random_below(100))
        target[i] = random_below(256);
    /* The prefix of a message that may arrive completely. */
    if (size >= PREFIX_BYTES && random_below(2))
        memcpy(target, (uint8_t[]){random_below(2), 0, random_below(2), random_below(256), 9}, PREFIX_BYTES);
    if (random_below(50) == 0)
        end_upload(session, id, flags);
    else if (size == 0)
        return NGHTTP2_ERR_DEFERRED;
    return size;
}

static void send_request(nghttp2_session *client) {
    static char long_value[20000];
    memset(long_value, 'a', sizeof long_value);
    const char *timeouts[] = {"1S", "99999999H", "9M", "12345678m", "5n", "7u", "5x", "x", "1-S", ""};
    const char *timeout = timeouts[random_below(10)];
    size_t length = random_below(10) ? random_below(30) : random_below(sizeof long_value);
#define HEADER(name, value, size) {(uint8_t *)name, (uint8_t *)value, strlen(name), size, 0}
    nghttp2_nv headers[] = {
        HEADER(":method", "POST", 4),  HEADER(":scheme", "http", 4),
        HEADER(":path", "/a.B/C", 6),  HEADER(":authority", "a", 1),
        HEADER("x-long", long_value, length), HEADER("grpc-timeout", timeout, strlen(timeout)),
    };
    nghttp2_data_provider upload = {{0}, read_upload};
    nghttp2_submit_request(client, NULL, headers, 6, random_below(4) ? &upload : NULL, NULL);
}

/* Check that the events can be parsed, and return the call of one of them. */
static int32_t read_events(struct connection *server, int32_t call) {
    const uint8_t *data;
    size_t size = prism_http2_events(server, &data), position = 0;
    while (position < size) {
        struct event event;
        memcpy(&event, data + position, sizeof event);
        position += sizeof event + event.size;
        if (event.type > EVENT_JOINED_MESSAGE || position > size)
            abort();
        const uint8_t *joined = (const uint8_t *)(uintptr_t)event.value;
        if (event.type == EVENT_JOINED_MESSAGE
            && (joined != reported_joined.data || PREFIX_BYTES + message_size(joined) != reported_joined.size))
            abort();
        if (random_below(2))
            call = event.call;
    }
    return call;
}

static void answer(struct connection *server, int32_t call) {
    static const uint8_t headers[] = "grpc-status\0000\0x-a\0b";
    static uint8_t long_headers[70000] = "grpc-message";
    memset(long_headers + 13, 'a', sizeof long_headers - 14);
    static uint8_t message[300000];
    switch (random_below(10)) {
    case 0:
        prism_http2_start(server, call, headers, random_below(sizeof headers + 1));
        break;
    case 1:
    case 2:
    case 3:
        prism_http2_write(server, call, message, random_below(random_below(2) ? 100 : sizeof message), random_below(2));
        break;
    case 4:
        if (random_below(10) == 0)
            prism_http2_finish(server, call, long_headers, sizeof long_headers);
        prism_http2_finish(server, call, headers, random_below(sizeof headers + 1));
        break;
    case 5:
        prism_http2_hold(server, call, random_below(2));
        break;
    case 6:
        prism_http2_ping(server);
        break;
    case 7:
        prism_http2_refuse(server, call, headers, sizeof headers, message, random_below(1000));
        break;
    case 8:
        prism_http2_count(server, random_below(1000));
        if (server->is_anonymous && random_below(5) == 0)
            prism_http2_admit(server, 1 << 24, &stored_by_all);
        break;
    default:
        if (random_below(20) == 0)
            prism_http2_announce_stop(server);
        if (random_below(20) == 0)
            prism_http2_stop(server);
    }
}

/* A client that sends anything, against the server's side of a connection. */
static void play_client(void) {
    bool is_anonymous = random_below(2);
    struct connection *server = prism_http2_open(
        1 + random_below(100), 100000, 1000 << random_below(14), is_anonymous ? &stored_by_anonymous : &stored_by_all,
        is_anonymous);
    nghttp2_session_callbacks *callbacks;
    nghttp2_session *client;
    nghttp2_session_callbacks_new(&callbacks);
    nghttp2_session_client_new(&client, callbacks, NULL);
    nghttp2_session_callbacks_del(callbacks);
    nghttp2_submit_settings(client, 0, NULL, 0);
    has_little_memory = random_below(10) == 0;
    uint32_t damage = random_below(3) ? 0 : 1 + random_below(200);
    int32_t call = 1;
    for (int step = 0; step < 200; step++) {
        const uint8_t *data;
        ssize_t size;
        if (random_below(3) == 0)
            send_request(client);
        if (random_below(10) == 0)
            nghttp2_submit_rst_stream(client, 0, 1 + 2 * random_below(20), random_below(14));
        while ((size = nghttp2_session_mem_send(client, &data)) > 0) {
            uint8_t *copy = malloc(size);
            memcpy(copy, data, size);
            for (ssize_t i = 0; damage && i < size; i++)
                if (random_below(damage * 10) == 0)
                    copy[i] = random_below(256);
            size_t half = random_below(size + 1);
            bool is_open = prism_http2_receive(server, copy, half) == 0
                && prism_http2_receive(server, copy + half, size - half) == 0;
            free(copy);
            call = read_events(server, call);
            if (!is_open)
                goto end;
        }
        for (uint32_t i = random_below(5); i > 0; i--)
            answer(server, call);
        size = prism_http2_output(server, &data, 1 + random_below(1000000));
        if (size < 0 || (size > 0 && nghttp2_session_mem_recv(client, data, size) < 0 && !damage))
            break;
        call = read_events(server, call);
        if (prism_http2_is_over(server))
            break;
    }
end:
    nghttp2_session_del(client);
    prism_http2_close(server);
    if (stored_by_all != 0)
        abort();
}

/* Give what one side sends to the other one, perhaps damaged. Returns whether both go on. */
static bool pass_on(struct connection *from, struct connection *to, uint32_t damage) {
    const uint8_t *data;
    ssize_t size = prism_http2_output(from, &data, 1 + random_below(1000000));
    if (size <= 0)
        return size == 0;
    uint8_t *copy = malloc(size);
    memcpy(copy, data, size);
    for (ssize_t i = 0; damage && i < size; i++)
        if (random_below(damage * 10) == 0)
            copy[i] = random_below(256);
    bool is_open = prism_http2_receive(to, copy, size) == 0;
    free(copy);
    return is_open;
}

/* A server that sends anything, against the client's side of a connection. */
static void play_server(void) {
    static const uint8_t request[] = ":method\0POST\0:scheme\0http\0:path\0/a.B/C\0:authority\0a";
    struct connection *client = prism_http2_open(0, 100000, 1000 << random_below(14), &stored_by_all, false);
    struct connection *server = prism_http2_open(100, 100000, 1 << 24, &stored_by_all, false);
    /* nghttp2 1.52 loses the memory of a request if there is none for `on_close` while it is sent. */
    has_little_memory = false;
    uint32_t damage = random_below(3) ? 0 : 1 + random_below(200);
    int32_t call = 1;
    for (int step = 0; step < 200 && client != NULL && server != NULL; step++) {
        if (random_below(5) == 0)
            prism_http2_call(client, request, random_below(20) ? sizeof request : random_below(sizeof request));
        if (!pass_on(client, server, 0))
            break;
        call = read_events(server, call);
        for (uint32_t i = random_below(5); i > 0; i--)
            answer(server, call);
        if (!pass_on(server, client, damage) || prism_http2_is_over(client))
            break;
        call = read_events(client, call);
        for (uint32_t i = random_below(3); i > 0; i--)
            answer(client, call);
    }
    if (client != NULL)
        prism_http2_close(client);
    if (server != NULL)
        prism_http2_close(server);
    if (stored_by_all != 0)
        abort();
}

int main(int count, char **arguments) {
    if (count != 3)
        return 2;
    uint32_t seed = atoi(arguments[1]);
    for (int round = 0; round < atoi(arguments[2]); round++) {
        state = (seed + round) * 2654435761u | 1;
        play_client();
        play_server();
    }
    puts("done");
    return 0;
}
