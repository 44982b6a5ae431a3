/* Parses the JSON header of a send (codes 10, 310 and 320) in the form that clients write: no
 * whitespace, only known keys, and the code before the fields. All other JSON is declined.
 *
 * The input is untrusted network data. Each `take` function stays within the bounds of `rest`, and
 * advances `rest` past the bytes that it has read. */

#include "native.h"

enum { SEND_MESSAGE = 10, SEND_MESSAGE_V2 = 310, SEND_BATCH_MESSAGE = 320 };
enum { DIGITS_MAX = 18 /* the most digits that always fit in 63 bits */ };
enum { JSON_HEADER_MAX = 0xFFFFFF };

#define FIELD(letter) fields[(letter) - 'a']

static void skip(Span *rest, Py_ssize_t count) {
    rest->at += count;
    rest->size -= count;
}

static bool take(Span *rest, char wanted) {
    if (!rest->size || *rest->at != wanted)
        return false;
    skip(rest, 1);
    return true;
}

/* Read a `u` and four hexadecimal digits. Return -1 if they are missing. */
static int32_t take_utf16_unit(Span *rest) {
    if (rest->size < 5 || *rest->at != 'u')
        return -1;
    int32_t unit = 0;
    for (int i = 1; i < 5; i++) {
        int byte = rest->at[i], lower = byte | 0x20;
        if (byte >= '0' && byte <= '9')
            unit = unit << 4 | (byte - '0');
        else if (lower >= 'a' && lower <= 'f')
            unit = unit << 4 | (lower - 'a' + 10);
        else
            return -1;
    }
    skip(rest, 5);
    return unit;
}

/* Read the escape after a backslash. Return its code point, or -1 if it is invalid or is half of a
 * surrogate pair. */
static inline int32_t take_escape(Span *rest) {
    static const char LETTERS_OF_ESCAPES[] = "\"\\/bfnrt", MEANINGS[] = "\"\\/\b\f\n\r\t";
    if (rest->size >= 5 && memcmp(rest->at, "u000", 4) == 0 &&
        (rest->at[4] == '1' || rest->at[4] == '2')) { /* the common case: a property separator */
        skip(rest, 5);
        return rest->at[-1] - '0';
    }
    for (int i = 0; LETTERS_OF_ESCAPES[i]; i++)
        if (take(rest, LETTERS_OF_ESCAPES[i]))
            return MEANINGS[i];
    int32_t high = take_utf16_unit(rest);
    if (!is_surrogate(high))
        return high;
    int32_t low = high < LOW_SURROGATE && take(rest, '\\') ? take_utf16_unit(rest) : -1;
    if (!is_surrogate(low) || low < LOW_SURROGATE)
        return -1;
    return 0x10000 + (high - HIGH_SURROGATE) * SURROGATE_COUNT + (low - LOW_SURROGATE);
}

static inline bool take_string(Span *rest, Span *text) {
    Span left = *rest; /* A local copy can stay in registers. */
    if (!take(&left, '"'))
        return false;
    const char *start = left.at;
    bool is_ascii = true;
    while (left.size) {
        uint8_t byte = *left.at;
        skip(&left, 1);
        if (byte > '"' && byte <= '~' && byte != '\\') /* the common case */
            continue;
        if (byte == '"') {
            *text = (Span){start, left.at - 1 - start};
            *rest = left;
            return is_ascii || is_utf8(*text);
        }
        if (byte < ' ' || (byte == '\\' && take_escape(&left) < 0))
            return false;
        is_ascii &= byte < 0x80;
    }
    return false;
}

/* Read a number without leading zeros. If it has too many digits, the caller sees the extra digits
 * and declines the header. */
static bool take_natural(Span *rest, int64_t maximum, int64_t *value) {
    int digits = 0;
    *value = 0;
    if (take(rest, '0'))
        return true;
    for (; digits < DIGITS_MAX && rest->size && *rest->at >= '0' && *rest->at <= '9'; digits++) {
        *value = 10 * *value + (*rest->at - '0');
        skip(rest, 1);
    }
    return digits && *value <= maximum;
}

/* Read a signed integer, because the Java client's request counter wraps to negative numbers. */
static bool take_int32(Span *rest, int64_t *value) {
    bool negative = take(rest, '-');
    if (!take_natural(rest, INT32_MAX, value))
        return false;
    *value = negative ? -*value : *value;
    return !negative || *value;
}

/* Return the letter that code 310 uses for this field, or 0 if the field is unknown. */
static char letter_of(Span name, int64_t code) {
    static const char *const LONG_NAMES[] = {"producerGroup",
                                             "topic",
                                             "defaultTopic",
                                             "defaultTopicQueueNums",
                                             "queueId",
                                             "sysFlag",
                                             "bornTimestamp",
                                             "flag",
                                             "properties",
                                             "reconsumeTimes",
                                             "unitMode",
                                             "maxReconsumeTimes",
                                             "batch",
                                             "bname",
                                             NULL};
    if (code != SEND_MESSAGE)
        return name.size == 1 && *name.at >= 'a' && *name.at <= 'z' ? *name.at : 0;
    for (int i = 0; LONG_NAMES[i]; i++)
        if (equals(name, (Span){LONG_NAMES[i], strlen(LONG_NAMES[i])}))
            return (char)('a' + i);
    return 0;
}

/* Return the slot for a field, or NULL if the field is unknown. */
static Span *find_field(Span name, int64_t code, Fields fields) {
    if (equals(name, LITERAL("AccessKey")))
        return &fields[ACCESS_KEY];
    if (equals(name, LITERAL("Signature")))
        return &fields[SIGNATURE];
    if (equals(name, LITERAL("__forwardedBy")))
        return &fields[FORWARDED_BY];
    if (equals(name, LITERAL("__bornHost")))
        return &fields[CLIENT_ADDRESS];
    if (equals(name, LITERAL("__memberSignature")))
        return &fields[MEMBER_SIGNATURE];
    char letter = letter_of(name, code);
    return letter ? &FIELD(letter) : NULL;
}

static bool take_fields(Span *rest, SendHeader *header) {
    memset(header->fields, 0, sizeof(Fields)); /* If a key is repeated, the last value wins. */
    if (!take(rest, '{'))
        return false;
    do {
        Span name;
        Span *field =
            take_string(rest, &name) ? find_field(name, header->code, header->fields) : NULL;
        if (!field || !take(rest, ':') || !take_string(rest, field))
            return false;
    } while (take(rest, ','));
    header->fields_end = rest->at;
    return take(rest, '}');
}

static bool take_opaque(Span *rest, SendHeader *header) {
    const char *start = rest->at;
    bool is_taken = take_int32(rest, &header->opaque);
    header->opaque_text = (Span){start, rest->at - start};
    return is_taken;
}

static bool take_member(Span *rest, SendHeader *header) {
    Span name, text;
    int64_t version, *code = &header->code;
    if (!take_string(rest, &name) || !take(rest, ':'))
        return false;
    if (equals(name, LITERAL("code")))
        return !*code && take_int32(rest, code) &&
               (*code == SEND_MESSAGE || *code == SEND_MESSAGE_V2 || *code == SEND_BATCH_MESSAGE);
    if (equals(name, LITERAL("extFields")))
        return *code && take_fields(rest, header);
    if (equals(name, LITERAL("flag")))
        return take(rest, '0'); /* neither a response nor one-way */
    if (equals(name, LITERAL("opaque")))
        return take_opaque(rest, header);
    if (equals(name, LITERAL("version")))
        return take_int32(rest, &version);
    bool ignored = equals(name, LITERAL("language")) || equals(name, LITERAL("remark")) ||
                   equals(name, LITERAL("serializeTypeCurrentRPC"));
    return ignored && take_string(rest, &text);
}

/* Parse a numeric field. A missing field counts as 0. */
static bool read_number(Span field, int64_t maximum, int64_t *value) {
    *value = 0;
    return !field.at || (take_natural(&field, maximum, value) && !field.size);
}

/* Split off the first frame of `rest`. Return false if it is incomplete or has no JSON header. */
bool split_frame(Span rest, Span *json, Span *body) {
    if (rest.size < PREFIX_BYTES)
        return false;
    int64_t size = 4 + get_number(rest.at, 4), json_size = get_number(rest.at + 4, 4);
    if (size > rest.size || json_size > JSON_HEADER_MAX || PREFIX_BYTES + json_size > size)
        return false;
    *json = (Span){rest.at + PREFIX_BYTES, json_size};
    *body = (Span){json->at + json_size, size - PREFIX_BYTES - json_size};
    return true;
}

/* Encode an IPv4 address and its port as in a record, like `request_checks.client_host`. */
bool read_born_host(Span text, char packed[HOST_BYTES]) {
    int64_t number;
    for (int i = 0; i < 4; i++) {
        if (!take_natural(&text, UINT8_MAX, &number) || !take(&text, i < 3 ? '.' : ':'))
            return false;
        packed[i] = (char)number;
    }
    if (!read_number(text, UINT16_MAX, &number))
        return false;
    put_number(packed + 4, number, 4);
    return true;
}

bool read_send_header(Span json, SendHeader *header) {
    *header = (SendHeader){.size = json.size};
    Span *fields = header->fields;
    int64_t unused;
    if (!take(&json, '{'))
        return false;
    do {
        if (!take_member(&json, header))
            return false;
    } while (take(&json, ','));
    if (!take(&json, '}') || json.size)
        return false;
    header->topic = FIELD('b');
    header->properties = FIELD('i');
    header->is_batch = equals(FIELD('m'), LITERAL("true"));
    bool is_single = header->code != SEND_BATCH_MESSAGE &&
                     (!FIELD('m').at || equals(FIELD('m'), LITERAL("false")));
    return FIELD('a').at && FIELD('b').at && FIELD('e').at && FIELD('i').at &&
           !memchr(header->topic.at, '\\', header->topic.size) &&
           read_number(FIELD('d'), INT32_MAX, &unused) &&
           read_number(FIELD('e'), INT32_MAX, &header->queue_id) &&
           read_number(FIELD('f'), INT32_MAX, &header->sys_flag) &&
           !(header->sys_flag & ~(COMPRESSION_BITS | TRANSACTION_PREPARED)) &&
           read_number(FIELD('g'), INT64_MAX, &header->born_ms) &&
           read_number(FIELD('h'), INT32_MAX, &header->flag) &&
           read_number(FIELD('j'), INT32_MAX, &header->reconsume_times) &&
           read_number(FIELD('l'), INT32_MAX, &unused) && (is_single || header->is_batch);
}

/* Unescape a string that was parsed above. Return the number of bytes written, which is at most
 * `text.size`. */
Py_ssize_t unescape(Span text, char *to) {
    char *end = to;
    while (text.size) {
        char byte = *text.at;
        skip(&text, 1);
        if (byte == '\\')
            end = put_code_point(end, take_escape(&text));
        else
            *end++ = byte;
    }
    return end - to;
}

/* Write the values that a signature covers, sorted by field name. Return the number of bytes
 * written, which is at most `header->size`. */
Py_ssize_t write_signed_values(const SendHeader *header, char *to) {
    const char *letters = header->code != SEND_MESSAGE ? "abcdefghijklmnopqrstuvwxyz"
                                                       : "mngcdhlaiejfbk"; /* `LONG_NAMES` */
    const Span *fields = header->fields;
    Py_ssize_t size = unescape(fields[ACCESS_KEY], to);
    for (; *letters; letters++)
        size += unescape(FIELD(*letters), to + size);
    return size;
}
