/* One side of an HTTP/2 connection that carries gRPC calls (RFC 9113): a server's or a client's.
 *
 * nghttp2 does the protocol. This file cuts the data of calls into messages, and collects what happened
 * as events, so that Python reads the events of many calls at once. It does no input or output.
 *
 * connection.py calls these functions. Its constants have the same values as the ones here.
 */
#include <nghttp2/nghttp2.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

enum {
    /* A message begins with a byte that says whether it is compressed, and four with its size. */
    PREFIX_BYTES = 5,
    FRAME_HEADER_BYTES = 9,
    HEADERS_MAX = 64,
    HEADER_BYTES_MAX = 16 * 1024,
    /* A header counts as its name, its value and this (RFC 9113, section 6.5.2). */
    HEADER_OVERHEAD_BYTES = 32,
    /* What a client may send of one call before the server has read it. It grows for long messages, and
     * while the server reads as fast as the client sends. grpcio needs room for the message that it is
     * sending when the server refuses the call: otherwise it often reports an internal error. */
    WINDOW_BYTES = 256 * 1024,
    WINDOW_BYTES_MAX = 4 * 1024 * 1024,
    CONNECTION_WINDOW_BYTES = 16 * 1024 * 1024,
    FRAME_BYTES_MAX = 256 * 1024,
    /* Every server must accept frames of this size. */
    FRAME_BYTES_MIN = 16 * 1024,
    /* Memory that is counted for a call of an anonymous client, besides its headers: its task. The number of
     * calls of authenticated clients is limited in Python. */
    CALL_BYTES = 16 * 1024,
    /* The buffer for a message of an authenticated peer is at most this many times as large as what has arrived. */
    EXPECTED_FACTOR = 8,
    /* Larger buffers are not kept for later. */
    KEPT_BYTES = 8 * 1024 * 1024,
    /* Clients cancel many calls when they end. More than this is an attack (CVE-2023-44487). */
    RESETS_MAX = 20 * 1000,
    RESETS_PER_SECOND = 2000,
    /* Frames that wait to be sent. The responses to calls that the client has cancelled are among them. */
    FRAMES_MAX = 200 * 1000,
};

/* The client acknowledges this ping after it has read that the server is stopping. */
static const uint8_t STOP_PING[8] = "stopping";

enum event_type {
    EVENT_HEADERS,  /* of a new call, or of a response; value: timeout in microseconds, -1: none; data: headers */
    EVENT_MESSAGE,  /* value: 1 if the message is compressed; data: the message */
    EVENT_TOO_LONG, /* a message is longer than allowed; the rest of the call's data is ignored */
    EVENT_END,      /* the other side has sent all messages */
    EVENT_SENT,     /* everything was sent after a write with `report` */
    EVENT_CLOSED,   /* value: HTTP/2 error code; nothing follows for this call */
    EVENT_STOP_ACKED,     /* the client has acknowledged that the server is stopping; `call` is 0 */
    EVENT_JOINED_MESSAGE, /* value: the address of a message with its prefix; it is valid as long as the event */
};

/* The header of an event, which precedes the event's data. */
struct event {
    uint32_t type;
    int32_t call;
    int64_t value;
    uint64_t size;
};

struct buffer {
    uint8_t *data;
    size_t size, capacity;
};

struct call {
    struct call *next, **link;
    /* A message that has not arrived completely, with its prefix. */
    struct buffer in;
    /* Messages that wait to be sent; the first `sent` bytes were sent. */
    struct buffer out;
    size_t sent;
    struct buffer trailers;
    /* Memory that is counted for the call and its headers. */
    size_t counted;
    /* What has arrived while the window had this size, and what the client may not send again yet. */
    size_t window, received, held;
    bool is_started, is_finished, is_held, is_ignored, has_ended, is_idle, reports;
};

struct connection {
    nghttp2_session *session;
    struct call *calls;
    struct buffer events, headers;
    /* The message of the only EVENT_JOINED_MESSAGE in `events`. */
    struct buffer joined;
    int64_t timeout;
    /* Size of the headers that are currently arriving, as clients count it. */
    size_t headers_size;
    /* The output is taken in pieces of about this size. */
    size_t wanted;
    size_t message_max;
    /* Bytes kept in memory for the peer: headers of open calls, incomplete messages, messages that no
     * handler has read, and responses that were not sent completely. `stored_by_all` counts it for all connections
     * with the same limit. */
    size_t stored, *stored_by_all, stored_max;
    bool is_client;
    /* The client has not authenticated yet. */
    bool is_anonymous;
};

/* The events or output that Python reads now. The connections use this memory in turn: if each had its own, thousands of them would
 * keep gigabytes after long messages. */
static _Thread_local struct buffer output, reported, reported_joined;

/* ── Buffers ── */

static bool reserve(struct buffer *buffer, size_t size) {
    if (size <= buffer->capacity - buffer->size)
        return true;
    size_t needed = buffer->size + size, doubled = buffer->capacity * 2;
    size_t capacity = needed > doubled ? needed : doubled;
    uint8_t *larger = realloc(buffer->data, capacity);
    if (larger == NULL)
        return false;
    buffer->data = larger;
    buffer->capacity = capacity;
    return true;
}

static bool append(struct buffer *buffer, const void *data, size_t size) {
    if (!reserve(buffer, size))
        return false;
    if (size > 0)
        memcpy(buffer->data + buffer->size, data, size);
    buffer->size += size;
    return true;
}

static void release(struct buffer *buffer) {
    free(buffer->data);
    *buffer = (struct buffer){0};
}

/* Empty a buffer of a connection. */
static void clear(struct buffer *buffer) {
    buffer->size = 0;
    if (buffer->capacity > KEPT_BYTES)
        release(buffer);
}

static void count(struct connection *connection, size_t added, size_t removed) {
    connection->stored += added - removed;
    *connection->stored_by_all += added - removed;
}

/* Return whether a connection has more data than it may. The less memory is left for all, the less one
 * connection may have, so a few cannot take everything. */
static bool has_too_much(const struct connection *connection) {
    return connection->stored + *connection->stored_by_all > connection->stored_max;
}

static int report(
    struct connection *connection, enum event_type type, int32_t id, int64_t value, const void *data,
    size_t size) {
    struct event event = {type, id, value, size};
    struct buffer *events = &connection->events;
    if (events->capacity == 0) {
        clear(&reported);
        *events = reported;
        reported = (struct buffer){0};
    }
    /* Python also reads the events before an error, so no event may be incomplete. */
    if (!reserve(events, sizeof event + size))
        return NGHTTP2_ERR_CALLBACK_FAILURE;
    append(events, &event, sizeof event);
    append(events, data, size);
    return 0;
}

static int begin(
    struct connection *connection, struct call *call, int32_t id, const uint8_t *headers, size_t size, bool is_end);
static int shed(struct connection *connection, struct call *call, int32_t id);

/* ── What the other side sends ── */

static struct call *find(struct connection *connection, int32_t id) {
    return nghttp2_session_get_stream_user_data(connection->session, id);
}

/* Return a new call; NULL: there is no memory. */
static struct call *add_call(struct connection *connection) {
    struct call *call = calloc(1, sizeof *call);
    if (call == NULL)
        return NULL;
    call->window = WINDOW_BYTES;
    call->next = connection->calls;
    call->link = &connection->calls;
    if (call->next != NULL)
        call->next->link = &call->next;
    connection->calls = call;
    return call;
}

/* Return whether headers are reported. The trailers of clients have no meaning in gRPC. */
static bool has_meaning(const struct connection *connection, const nghttp2_frame *frame) {
    return frame->hd.type == NGHTTP2_HEADERS
        && (connection->is_client || frame->headers.cat == NGHTTP2_HCAT_REQUEST);
}

static int on_begin_headers(nghttp2_session *session, const nghttp2_frame *frame, void *data) {
    struct connection *connection = data;
    if (!has_meaning(connection, frame))
        return 0;
    connection->headers.size = connection->headers_size = 0;
    connection->timeout = -1;
    if (connection->is_client)
        return 0;
    struct call *call = add_call(connection);
    if (call == NULL)
        return NGHTTP2_ERR_CALLBACK_FAILURE;
    return nghttp2_session_set_stream_user_data(session, frame->hd.stream_id, call);
}

/* Return microseconds, or -1 if the text is not a valid grpc-timeout. */
static int64_t parse_timeout(const uint8_t *text, size_t size) {
    int64_t number = 0;
    if (size < 2 || size > 9)
        return -1;
    for (size_t i = 0; i + 1 < size; i++) {
        if (text[i] < '0' || text[i] > '9')
            return -1;
        number = number * 10 + (text[i] - '0');
    }
    switch (text[size - 1]) {
    case 'H':
        return number * 3600 * 1000000;
    case 'M':
        return number * 60 * 1000000;
    case 'S':
        return number * 1000000;
    case 'm':
        return number * 1000;
    case 'u':
        return number;
    case 'n':
        return number / 1000;
    default:
        return -1;
    }
}

static int on_header(
    nghttp2_session *session, const nghttp2_frame *frame, const uint8_t *name, size_t name_size,
    const uint8_t *value, size_t value_size, uint8_t flags, void *data) {
    struct connection *connection = data;
    (void)session, (void)flags;
    if (!has_meaning(connection, frame))
        return 0;
    connection->headers_size += name_size + value_size + HEADER_OVERHEAD_BYTES;
    if (connection->headers_size > HEADER_BYTES_MAX)
        return 0; /* on_frame refuses the call */
    if (name_size == 12 && memcmp(name, "grpc-timeout", 12) == 0) {
        connection->timeout = parse_timeout(value, value_size);
        return 0;
    }
    struct buffer *headers = &connection->headers;
    /* nghttp2 refuses names and values that contain a zero. */
    if (append(headers, name, name_size) && append(headers, "", 1) && append(headers, value, value_size)
        && append(headers, "", 1))
        return 0;
    return NGHTTP2_ERR_CALLBACK_FAILURE;
}

/* Report the headers of a call or a response. If they are too long, or the client stores too much, end the call, so
 * that its client learns why. */
static int take_headers(struct connection *connection, struct call *call, int32_t id) {
    static const uint8_t too_long[] = "grpc-status\0008\0grpc-message\0the headers of the call are too long";
    static const uint8_t too_much[] = "grpc-status\0008\0grpc-message\0too many calls are in progress: retry later";
    bool is_too_long = connection->headers_size > HEADER_BYTES_MAX;
    if (connection->is_client && is_too_long)
        return shed(connection, call, id);
    if (!connection->is_client) {
        /* Until a handler reads the messages of an anonymous client, the client may only fill the window.
         * Python assumes this state at the end of the headers. The client can authenticate while they arrive. */
        call->is_held = connection->is_anonymous;
        call->counted = (is_too_long ? 0 : connection->headers_size) + (connection->is_anonymous ? CALL_BYTES : 0);
        count(connection, call->counted, 0);
        if (is_too_long || has_too_much(connection)) {
            call->is_ignored = call->is_finished = true;
            return is_too_long ? begin(connection, call, id, too_long, sizeof too_long, true)
                               : begin(connection, call, id, too_much, sizeof too_much, true);
        }
    }
    struct buffer *headers = &connection->headers;
    return report(connection, EVENT_HEADERS, id, connection->timeout, headers->data, headers->size);
}

static int on_frame(nghttp2_session *session, const nghttp2_frame *frame, void *data) {
    struct connection *connection = data;
    (void)session;
    if (frame->hd.type == NGHTTP2_PING && frame->hd.flags & NGHTTP2_FLAG_ACK
        && memcmp(frame->ping.opaque_data, STOP_PING, sizeof frame->ping.opaque_data) == 0)
        return report(connection, EVENT_STOP_ACKED, 0, 0, NULL, 0);
    if (frame->hd.type != NGHTTP2_HEADERS && frame->hd.type != NGHTTP2_DATA)
        return 0;
    int32_t id = frame->hd.stream_id;
    struct call *call = find(connection, id);
    if (call == NULL)
        return 0;
    if (has_meaning(connection, frame)) {
        int error = take_headers(connection, call, id);
        if (error)
            return error;
    }
    if (frame->hd.flags & NGHTTP2_FLAG_END_STREAM) {
        call->has_ended = true;
        if (call->in.size > 0 && !connection->is_client) /* the last message is incomplete */
            return nghttp2_submit_rst_stream(connection->session, NGHTTP2_FLAG_NONE, id, NGHTTP2_PROTOCOL_ERROR);
        if (!call->is_ignored)
            return report(connection, EVENT_END, id, 0, NULL, 0);
    }
    return 0;
}

/* Let the other side send up to `size` bytes of a call, or as much as is allowed. */
static void widen(struct connection *connection, struct call *call, int32_t id, size_t size) {
    size = size < WINDOW_BYTES_MAX ? size : WINDOW_BYTES_MAX;
    if (size <= call->window || call->is_held)
        return;
    call->received = 0;
    call->window = size;
    nghttp2_session_set_local_window_size(connection->session, NGHTTP2_FLAG_NONE, id, (int32_t)size);
}

static size_t message_size(const uint8_t *prefix) {
    return (size_t)prefix[1] << 24 | (size_t)prefix[2] << 16 | (size_t)prefix[3] << 8 | prefix[4];
}

/* Report a message that has arrived in pieces. If possible, take its buffer, which saves a copy. */
static int report_joined(struct connection *connection, int32_t id, struct buffer *in) {
    if (connection->joined.data != NULL)
        return report(connection, EVENT_MESSAGE, id, in->data[0] & 1, in->data + PREFIX_BYTES, in->size - PREFIX_BYTES);
    connection->joined = *in;
    *in = (struct buffer){0};
    return report(connection, EVENT_JOINED_MESSAGE, id, (int64_t)(uintptr_t)connection->joined.data, NULL, 0);
}

/* Report the complete messages in the data, and keep the rest. */
static int cut(struct connection *connection, struct call *call, int32_t id, const uint8_t *data, size_t size) {
    struct buffer *in = &call->in;
    while (size > 0 && !call->is_ignored) {
        if (in->size == 0 && size >= PREFIX_BYTES) {
            /* Most messages arrive in one piece, and need no copy here. */
            size_t length = message_size(data);
            if (length <= connection->message_max && length <= size - PREFIX_BYTES) {
                int error = report(connection, EVENT_MESSAGE, id, data[0] & 1, data + PREFIX_BYTES, length);
                if (error)
                    return error;
                data += PREFIX_BYTES + length;
                size -= PREFIX_BYTES + length;
                continue;
            }
        }
        size_t wanted = PREFIX_BYTES;
        if (in->size >= PREFIX_BYTES)
            wanted += message_size(in->data);
        size_t taken = wanted - in->size < size ? wanted - in->size : size;
        /* Each growth of a buffer may copy it, so it gets its final size early. */
        bool is_expected = !connection->is_anonymous && wanted / EXPECTED_FACTOR <= in->size + taken;
        if ((is_expected && !reserve(in, wanted - in->size)) || !append(in, data, taken))
            return NGHTTP2_ERR_CALLBACK_FAILURE;
        count(connection, taken, 0);
        data += taken;
        size -= taken;
        if (in->size < PREFIX_BYTES)
            continue;
        size_t length = message_size(in->data);
        bool is_too_long = length > connection->message_max;
        if (!is_too_long)
            widen(connection, call, id, PREFIX_BYTES + length);
        if (!is_too_long && in->size < PREFIX_BYTES + length)
            continue; /* Memory for the rest is taken when it arrives: the size in a prefix is untrusted. */
        call->is_ignored = is_too_long;
        count(connection, 0, in->size);
        int error = is_too_long ? report(connection, EVENT_TOO_LONG, id, 0, NULL, 0) : report_joined(connection, id, in);
        release(in);
        if (error)
            return error;
    }
    return 0;
}

/* Free the data of a call. */
static void discard(struct connection *connection, struct call *call) {
    count(connection, 0, call->in.size + call->out.size);
    call->sent = 0;
    release(&call->in);
    release(&call->out);
}

/* End a call, because there is too much data or no memory. The client gets RESOURCE_EXHAUSTED. */
static int shed(struct connection *connection, struct call *call, int32_t id) {
    call->is_ignored = call->is_finished = true;
    discard(connection, call);
    return nghttp2_submit_rst_stream(connection->session, NGHTTP2_FLAG_NONE, id, NGHTTP2_ENHANCE_YOUR_CALM);
}

static int on_data(
    nghttp2_session *session, uint8_t flags, int32_t id, const uint8_t *data, size_t size, void *user) {
    struct connection *connection = user;
    (void)flags;
    struct call *call = find(connection, id);
    nghttp2_session_consume_connection(session, size);
    if (call == NULL)
        return 0;
    if (call->is_held) {
        call->held += size;
    } else {
        call->received += size;
        if (call->received >= 4 * call->window)
            widen(connection, call, id, 2 * call->window);
        nghttp2_session_consume_stream(session, id, size);
    }
    int error = cut(connection, call, id, data, size);
    if (!error && call->in.size > 0 && has_too_much(connection))
        return shed(connection, call, id);
    return error;
}

static void free_call(struct connection *connection, struct call *call) {
    *call->link = call->next;
    if (call->next != NULL)
        call->next->link = call->link;
    discard(connection, call);
    count(connection, 0, call->counted);
    release(&call->trailers);
    free(call);
}

static int on_close(nghttp2_session *session, int32_t id, uint32_t error_code, void *data) {
    struct connection *connection = data;
    struct call *call = find(connection, id);
    if (call == NULL)
        return 0;
    nghttp2_session_set_stream_user_data(session, id, NULL);
    free_call(connection, call);
    return report(connection, EVENT_CLOSED, id, error_code, NULL, 0);
}

/* ── What this side sends ── */

/* Fill an array with the headers in a text of names and values that each end with a zero. */
static size_t parse_headers(const uint8_t *text, size_t size, nghttp2_nv *headers, size_t count) {
    const uint8_t *end = text + size;
    while (text < end && count < HEADERS_MAX) {
        const uint8_t *value = memchr(text, 0, end - text);
        if (value == NULL || ++value == end)
            break;
        const uint8_t *next = memchr(value, 0, end - value);
        if (next == NULL)
            break;
        headers[count++] = (nghttp2_nv){
            (uint8_t *)text, (uint8_t *)value, value - 1 - text, next - value, NGHTTP2_NV_FLAG_NONE};
        text = next + 1;
    }
    return count;
}

/* Say how much of a call's messages goes into the next frame. `send_output` copies it. */
static ssize_t read_output(
    nghttp2_session *session, int32_t id, uint8_t *target, size_t size, uint32_t *flags,
    nghttp2_data_source *source, void *data) {
    struct call *call = source->ptr;
    (void)target, (void)data;
    size_t left = call->out.size - call->sent;
    if (left == 0 && !call->is_finished) {
        call->is_idle = true;
        return NGHTTP2_ERR_DEFERRED;
    }
    if (left <= size && call->is_finished) {
        *flags |= NGHTTP2_DATA_FLAG_EOF;
        if (call->trailers.size > 0) { /* clients have none, nor have responses to requests without gRPC */
            nghttp2_nv trailers[HEADERS_MAX];
            size_t count = parse_headers(call->trailers.data, call->trailers.size, trailers, 0);
            *flags |= NGHTTP2_DATA_FLAG_NO_END_STREAM;
            if (nghttp2_submit_trailer(session, id, trailers, count))
                return NGHTTP2_ERR_CALLBACK_FAILURE;
        }
    }
    *flags |= NGHTTP2_DATA_FLAG_NO_COPY;
    return (ssize_t)(left < size ? left : size);
}

static int send_output(
    nghttp2_session *session, nghttp2_frame *frame, const uint8_t *header, size_t size,
    nghttp2_data_source *source, void *data) {
    struct connection *connection = data;
    struct call *call = source->ptr;
    (void)session;
    if (!append(&output, header, FRAME_HEADER_BYTES) || !append(&output, call->out.data + call->sent, size))
        return NGHTTP2_ERR_CALLBACK_FAILURE;
    call->sent += size;
    /* Otherwise nghttp2 would continue as long as the client's window allows. */
    int result = output.size < connection->wanted ? 0 : NGHTTP2_ERR_PAUSE;
    if (call->sent < call->out.size)
        return result;
    count(connection, 0, call->out.size);
    call->sent = 0;
    release(&call->out);
    if (!call->reports)
        return result;
    call->reports = false;
    int error = report(connection, EVENT_SENT, frame->hd.stream_id, 0, NULL, 0);
    return error ? error : result;
}

static ssize_t frame_size(
    nghttp2_session *session, uint8_t type, int32_t id, int32_t session_window, int32_t window,
    uint32_t frame_max, void *data) {
    const struct connection *connection = data;
    (void)session, (void)type, (void)id;
    int32_t size = connection->wanted < FRAME_BYTES_MAX ? (int32_t)connection->wanted : FRAME_BYTES_MAX;
    size = session_window < size ? session_window : size;
    size = window < size ? window : size;
    return (uint32_t)size < frame_max ? size : (ssize_t)frame_max;
}

/* A client that still sends messages after the call has ended is asked to stop. */
static int on_sent(nghttp2_session *session, const nghttp2_frame *frame, void *data) {
    /* Pings overtake other frames, so this one must not be submitted earlier. */
    if (frame->hd.type == NGHTTP2_GOAWAY && frame->goaway.last_stream_id == INT32_MAX)
        return nghttp2_submit_ping(session, NGHTTP2_FLAG_NONE, STOP_PING);
    if (frame->hd.type == NGHTTP2_HEADERS && frame->hd.flags & NGHTTP2_FLAG_END_STREAM) {
        struct call *call = find(data, frame->hd.stream_id);
        if (call != NULL && !call->has_ended)
            nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, frame->hd.stream_id, NGHTTP2_NO_ERROR);
    }
    return 0;
}

/* Headers that cannot be sent, because they are too long, must not leave the client waiting. */
static int on_not_sent(nghttp2_session *session, const nghttp2_frame *frame, int error, void *data) {
    (void)error;
    if (frame->hd.type == NGHTTP2_HEADERS && find(data, frame->hd.stream_id) != NULL)
        nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, frame->hd.stream_id, NGHTTP2_INTERNAL_ERROR);
    return 0;
}

/* ── Functions for Python ── */

void prism_http2_close(struct connection *connection) {
    nghttp2_session_del(connection->session);
    while (connection->calls != NULL)
        free_call(connection, connection->calls);
    release(&connection->events);
    release(&connection->joined);
    release(&connection->headers);
    /* The bytes that Python has counted. */
    count(connection, 0, connection->stored);
    free(connection);
}

/* Return a connection that has just been accepted, or a client's with 0 calls that the other side may
 * have; NULL: there is no memory. `stored_by_all` must exist as long as the connection. */
struct connection *prism_http2_open(
    uint32_t calls_max, size_t message_max, size_t stored_max, size_t *stored_by_all, int is_anonymous) {
    struct connection *connection = calloc(1, sizeof *connection);
    nghttp2_session_callbacks *callbacks = NULL;
    nghttp2_option *options = NULL;
    nghttp2_settings_entry settings[] = {
        {NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS, calls_max},
        {NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE, WINDOW_BYTES},
        /* nghttp2 keeps some frames until they are complete. */
        {NGHTTP2_SETTINGS_MAX_FRAME_SIZE, is_anonymous ? FRAME_BYTES_MIN : FRAME_BYTES_MAX},
        {NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE, HEADER_BYTES_MAX},
        {NGHTTP2_SETTINGS_ENABLE_PUSH, 0}, /* only clients may send it */
    };
    size_t settings_count = sizeof settings / sizeof *settings - (calls_max > 0);
    int error = connection == NULL || nghttp2_session_callbacks_new(&callbacks) || nghttp2_option_new(&options);
    if (!error) {
        connection->message_max = message_max;
        connection->stored_max = stored_max;
        connection->stored_by_all = stored_by_all;
        connection->is_client = calls_max == 0;
        connection->is_anonymous = is_anonymous;
        nghttp2_session_callbacks_set_on_begin_headers_callback(callbacks, on_begin_headers);
        nghttp2_session_callbacks_set_on_header_callback(callbacks, on_header);
        nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, on_frame);
        nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, on_data);
        nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, on_close);
        nghttp2_session_callbacks_set_on_frame_send_callback(callbacks, on_sent);
        nghttp2_session_callbacks_set_on_frame_not_send_callback(callbacks, on_not_sent);
        nghttp2_session_callbacks_set_send_data_callback(callbacks, send_output);
        nghttp2_session_callbacks_set_data_source_read_length_callback(callbacks, frame_size);
        nghttp2_option_set_no_auto_window_update(options, 1);
        nghttp2_option_set_no_closed_streams(options, 1);
        nghttp2_option_set_stream_reset_rate_limit(options, RESETS_MAX, RESETS_PER_SECOND);
        error = (connection->is_client ? nghttp2_session_client_new2 : nghttp2_session_server_new2)(
                    &connection->session, callbacks, connection, options)
            || nghttp2_submit_settings(connection->session, NGHTTP2_FLAG_NONE, settings, settings_count)
            || nghttp2_session_set_local_window_size(
                connection->session, NGHTTP2_FLAG_NONE, 0, CONNECTION_WINDOW_BYTES);
    }
    nghttp2_option_del(options);
    nghttp2_session_callbacks_del(callbacks);
    if (error && connection != NULL) {
        prism_http2_close(connection);
        return NULL;
    }
    return connection;
}

/* Give a client higher limits, because it has authenticated. */
int prism_http2_admit(struct connection *connection, size_t stored_max, size_t *stored_by_all) {
    /* A higher number of calls would come too late: grpcio notices it only when a call ends. */
    nghttp2_settings_entry setting = {NGHTTP2_SETTINGS_MAX_FRAME_SIZE, FRAME_BYTES_MAX};
    connection->is_anonymous = false;
    for (struct call *call = connection->calls; call != NULL; call = call->next) {
        size_t less = call->counted < CALL_BYTES ? call->counted : CALL_BYTES;
        call->counted -= less;
        count(connection, 0, less);
    }
    *connection->stored_by_all -= connection->stored;
    *stored_by_all += connection->stored;
    connection->stored_by_all = stored_by_all;
    connection->stored_max = stored_max;
    return nghttp2_submit_settings(connection->session, NGHTTP2_FLAG_NONE, &setting, 1);
}

/* Count messages that Python keeps. Returns whether the connection stores too much. */
int prism_http2_count(struct connection *connection, ptrdiff_t change) {
    count(connection, (size_t)change, 0);
    return has_too_much(connection);
}

/* Process what the other side has sent. Returns a negative number if the connection must end. */
int prism_http2_receive(struct connection *connection, const uint8_t *data, size_t size) {
    ssize_t read = nghttp2_session_mem_recv(connection->session, data, size);
    if (read >= 0 && nghttp2_session_get_outbound_queue_size(connection->session) > FRAMES_MAX)
        return NGHTTP2_ERR_FLOODED;
    return read < 0 ? (int)read : 0;
}

/* Set `data` to the events since the last call, and return their size. They are valid until the next
 * call of another function. */
size_t prism_http2_events(struct connection *connection, const uint8_t **data) {
    if (connection->events.size == 0)
        return 0;
    release(&reported);
    reported = connection->events;
    release(&reported_joined);
    reported_joined = connection->joined;
    connection->events = connection->joined = (struct buffer){0};
    *data = reported.data;
    return reported.size;
}

/* Set `data` to what must be sent now, at least `wanted` bytes if there are so many, and
 * return its size. Returns a negative number if the connection must end. */
ssize_t prism_http2_output(struct connection *connection, const uint8_t **data, size_t wanted) {
    clear(&output);
    connection->wanted = wanted;
    while (output.size < wanted) {
        const uint8_t *frame;
        ssize_t size = nghttp2_session_mem_send(connection->session, &frame);
        if (size < 0)
            return size;
        if (size == 0)
            break;
        if (!append(&output, frame, (size_t)size))
            return NGHTTP2_ERR_NOMEM;
    }
    *data = output.data;
    return (ssize_t)output.size;
}

/* Return whether the connection is over: the other side or an error has ended it, and all was sent. */
int prism_http2_is_over(struct connection *connection) {
    return !nghttp2_session_want_read(connection->session) && !nghttp2_session_want_write(connection->session);
}

/* Return whether the connection goes on, and has nothing to send. */
int prism_http2_is_waiting(struct connection *connection) {
    return nghttp2_session_want_read(connection->session) && !nghttp2_session_want_write(connection->session);
}

static int begin(
    struct connection *connection, struct call *call, int32_t id, const uint8_t *headers, size_t size, bool is_end) {
    static const uint8_t status[] = ":status\000200\0content-type\0application/grpc";
    nghttp2_nv all[HEADERS_MAX];
    nghttp2_data_provider provider = {{.ptr = call}, read_output};
    size_t count = parse_headers(status, sizeof status, all, 0);
    count = parse_headers(headers, size, all, count);
    call->is_started = true;
    return nghttp2_submit_response(connection->session, id, all, count, is_end ? NULL : &provider);
}

/* Make a call, and return its id, or a negative number. `prism_http2_output` must follow. */
int32_t prism_http2_call(struct connection *connection, const uint8_t *headers, size_t size) {
    nghttp2_nv all[HEADERS_MAX];
    struct call *call = add_call(connection);
    if (call == NULL)
        return NGHTTP2_ERR_NOMEM;
    nghttp2_data_provider provider = {{.ptr = call}, read_output};
    call->is_started = true;
    size_t count = parse_headers(headers, size, all, 0);
    int32_t id = nghttp2_submit_request(connection->session, NULL, all, count, &provider, call);
    if (id < 0)
        free_call(connection, call);
    return id;
}

/* Send the headers of a response. Functions with an id do nothing if the call has ended. */
int prism_http2_start(struct connection *connection, int32_t id, const uint8_t *headers, size_t size) {
    struct call *call = find(connection, id);
    if (call == NULL || call->is_started)
        return 0;
    return begin(connection, call, id, headers, size, false);
}

static int resume(struct connection *connection, struct call *call, int32_t id) {
    if (!call->is_idle)
        return 0;
    call->is_idle = false;
    return nghttp2_session_resume_data(connection->session, id);
}

/* Send a message. With `reports`, an event follows when everything was sent. */
int prism_http2_write(struct connection *connection, int32_t id, const uint8_t *data, size_t size, int reports) {
    struct call *call = find(connection, id);
    if (call == NULL || call->is_finished)
        return 0;
    const uint8_t prefix[PREFIX_BYTES] = {0, size >> 24, size >> 16, size >> 8, size};
    if (!reserve(&call->out, sizeof prefix + size))
        return shed(connection, call, id);
    append(&call->out, prefix, sizeof prefix);
    append(&call->out, data, size);
    count(connection, sizeof prefix + size, 0);
    if (has_too_much(connection))
        return shed(connection, call, id);
    call->reports |= reports;
    if (!call->is_started)
        return begin(connection, call, id, NULL, 0, false);
    return resume(connection, call, id);
}

/* End a call after all its messages were sent. The trailers contain its status. */
int prism_http2_finish(struct connection *connection, int32_t id, const uint8_t *trailers, size_t size) {
    struct call *call = find(connection, id);
    if (call == NULL || call->is_finished)
        return 0;
    call->is_finished = true;
    if (!call->is_started)
        return begin(connection, call, id, trailers, size, true);
    if (!append(&call->trailers, trailers, size))
        return shed(connection, call, id);
    return resume(connection, call, id);
}

/* Respond to a request that is not a gRPC call. `headers` contains the HTTP status. The rest of the request is
 * ignored: curl does not show the response if it is asked to stop. */
int prism_http2_refuse(
    struct connection *connection, int32_t id, const uint8_t *headers, size_t size, const uint8_t *text,
    size_t text_size) {
    struct call *call = find(connection, id);
    if (call == NULL || call->is_started)
        return 0;
    nghttp2_nv all[HEADERS_MAX];
    nghttp2_data_provider provider = {{.ptr = call}, read_output};
    if (!append(&call->out, text, text_size))
        return shed(connection, call, id);
    count(connection, text_size, 0);
    call->is_started = call->is_finished = call->is_ignored = true;
    size_t number = parse_headers(headers, size, all, 0);
    return nghttp2_submit_response(connection->session, id, all, number, text_size == 0 ? NULL : &provider);
}

/* Return how much is stored for the connection. */
size_t prism_http2_stored(const struct connection *connection) {
    return connection->stored;
}

/* Stop the other side from sending more of a call than its window allows, or resume it. */
int prism_http2_hold(struct connection *connection, int32_t id, int is_held) {
    struct call *call = find(connection, id);
    if (call == NULL)
        return 0;
    size_t held = call->held;
    call->is_held = is_held;
    if (is_held || held == 0)
        return 0;
    call->held = 0;
    return nghttp2_session_consume_stream(connection->session, id, held);
}

/* Ping a silent peer to check that it is alive. */
int prism_http2_ping(struct connection *connection) {
    return nghttp2_submit_ping(connection->session, NGHTTP2_FLAG_NONE, NULL);
}

/* Ask the client to make no more calls here. Calls in flight are still accepted. EVENT_STOP_ACKED
 * follows. */
int prism_http2_announce_stop(struct connection *connection) {
    return nghttp2_submit_shutdown_notice(connection->session);
}

/* Accept no more calls. */
int prism_http2_stop(struct connection *connection) {
    int32_t last = nghttp2_session_get_last_proc_stream_id(connection->session);
    return nghttp2_submit_goaway(connection->session, NGHTTP2_FLAG_NONE, last, NGHTTP2_NO_ERROR, NULL, 0);
}
