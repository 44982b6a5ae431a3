/* Parses received bytes into messages for the put batch. One call does the work of `Framer.feed`,
 * `SendHandler.send` and `PutBatch.add` for many frames. Each send is fully checked before any part
 * of it is stored. */

#include "native.h"

enum { PROPERTIES_BYTES = 4096 /* on the stack */ };
enum { ACCEPTS_NORMAL = 1, ACCEPTS_FIFO = 2 }; /* `_FastTopic.accepted_types` */

typedef struct {
    PyObject *connection;
    Span peer;     /* the connection's address, as in a record */
    Record record; /* The store's host and time are set once, and the other fields for each send. */
    Verifier verifier;
    /* These fields come from `_Rules`. */
    Span added_properties;
    Py_ssize_t body_bytes_max;
    PyObject *special_words, *topics, *configs, *add_topic, *place, *is_cached, *gate_for;
    /* These fields come from `PutBatch.native_view`. */
    PyObject *messages, *sends, *identities, *other_identities, *pending;
    Py_ssize_t messages_max, bytes_left;
    PyTypeObject *send_type; /* `FastSend` */
    /* These fields come from `DeduplicationCache.filter`. */
    PyObject *slots;
    int generation;
    /* `topic` is the last send's `_FastTopic`. It owns the next fields. */
    PyObject *topic, *topic_config, *topic_name, *topic_hash;
    Span topic_text;
    Py_ssize_t queues;
    int accepted_types, topic_has_quota;
    /* `gate` is the last `fast_sends.Gate`, and is owned. It applies to the next two fields. */
    PyObject *gate;
    Span gate_topic, gate_user;
    int gates_all_topics;
    Py_ssize_t sent_bytes; /* the size of the current send's body and properties */
} Reader;

/* Where a send is stored, and how it is answered. The objects are borrowed. */
typedef struct {
    PyObject *topic_name; /* the send's own topic, a delay topic or the half topic */
    long long code;       /* the tag hash, or the due time of a delayed message */
    long long response_queue_id;
    PyObject *response_id;
    PyObject *on_gathered; /* a function to call once the send is in the put batch, or None */
} Placement;

/* Return a topic's `_FastTopic`, or None. The cached one is valid if it has the current config. */
static PyObject *find_topic(Reader *reader, Span name) {
    PyObject *key = PyUnicode_FromStringAndSize(name.at, name.size);
    if (!key)
        return NULL;
    PyObject *topic = PyDict_GetItem(reader->topics, key);
    bool is_current = topic && PyTuple_Check(topic) && PyTuple_Size(topic) &&
                      PyTuple_GetItem(topic, 0) == PyDict_GetItem(reader->configs, key);
    topic =
        is_current ? Py_NewRef(topic) : PyObject_CallFunctionObjArgs(reader->add_topic, key, NULL);
    Py_DECREF(key);
    return topic;
}

static Outcome look_up_topic(Reader *reader, Span name) {
    Span *known = &reader->topic_text;
    if (reader->topic && equals(name, *known))
        return DONE;
    Py_XDECREF(reader->topic);
    reader->topic = find_topic(reader, name);
    if (reader->topic == Py_None)
        return DECLINED;
    if (!reader->topic ||
        !PyArg_ParseTuple(reader->topic, "OUniOp", &reader->topic_config, &reader->topic_name,
                          &reader->queues, &reader->accepted_types, &reader->topic_hash,
                          &reader->topic_has_quota))
        return FAILED;
    known->at = PyUnicode_AsUTF8AndSize(reader->topic_name, &known->size);
    return known->at ? DONE : FAILED;
}

/* Set `gate` for a send whose signature, if one is required, has been verified. */
static Outcome look_up_gate(Reader *reader, const SendHeader *header) {
    if (!reader->topic_has_quota && !reader->gates_all_topics) {
        Py_CLEAR(reader->gate);
        return DONE;
    }
    bool has_users = reader->verifier.publisher_secret != Py_None;
    Span user = has_users ? header->fields[ACCESS_KEY] : LITERAL("");
    if (reader->gate && equals(header->topic, reader->gate_topic) &&
        equals(user, reader->gate_user))
        return DONE;
    Py_XDECREF(reader->gate);
    reader->gate_topic = header->topic;
    reader->gate_user = user;
    reader->gate = PyObject_CallFunction(reader->gate_for, "OOs#", reader->connection,
                                         reader->topic_name, user.at, user.size);
    return reader->gate ? DONE : FAILED;
}

/* Charge a send like `quotas.sends.charged_bytes`, or decline it if it must wait. */
static Outcome pass_gate(Reader *reader, Py_ssize_t messages) {
    if (!reader->gate || reader->gate == Py_None)
        return DONE;
    Py_ssize_t size = reader->sent_bytes + messages * (RECORD_OVERHEAD + reader->topic_text.size);
    PyObject *admitted = PyObject_CallFunction(reader->gate, "nn", messages, size);
    Outcome outcome = !admitted ? FAILED : admitted == Py_True ? DONE : DECLINED;
    Py_XDECREF(admitted);
    return outcome;
}

/* Find the unique id. It must be alphanumeric, because the response includes it without
 * escaping. */
static bool find_unique_id(Span properties, Span *id) {
    if (!find_property(properties, LITERAL("UNIQ_KEY\1"), id))
        return false;
    for (Py_ssize_t i = 0; i < id->size; i++) {
        int byte = id->at[i], lower = byte | 0x20;
        if ((byte < '0' || byte > '9') && (lower < 'a' || lower > 'z'))
            return false;
    }
    return id->size > 0;
}

/* Check the type of a message that has no special properties, like `message_types.check_type`. */
static bool accepts_type(const Reader *reader, Span properties) {
    Span group;
    return reader->accepted_types == (ACCEPTS_NORMAL | ACCEPTS_FIFO) ||
           (find_property(properties, LITERAL("__SHARDINGKEY\1"), &group) &&
            reader->accepted_types & (group.size ? ACCEPTS_FIFO : ACCEPTS_NORMAL));
}

/* Compute the identity of the current record, like `message_identity.identity_of`. */
static PyObject *new_identity(Reader *reader, PyObject *unique_id) {
    long long value = PyObject_Hash(unique_id) ^ PyLong_AsLongLong(reader->topic_hash);
    return PyErr_Occurred() ? NULL : PyLong_FromLongLong(value);
}

/* Decline a message that may be a duplicate. */
static Outcome check_is_new(Reader *reader, PyObject *identity) {
    long long value = PyLong_AsLongLong(identity);
    if (!value || PyDict_GetItem(reader->pending, identity))
        return DECLINED;
    Span slots = {PyByteArray_AsString(reader->slots), PyByteArray_Size(reader->slots)};
    if (slots.size && (uint8_t)slots.at[value & (slots.size - 1)] <= reader->generation)
        return DONE;
    PyObject *cached = PyObject_CallFunctionObjArgs(reader->is_cached, identity, NULL);
    Outcome outcome = !cached ? FAILED : cached == Py_False ? DONE : DECLINED;
    Py_XDECREF(cached);
    return outcome;
}

/* The data that one send adds to the put batch. The struct owns its objects, which may be NULL. */
typedef struct {
    PyObject *messages; /* a single message, or a list for a batch */
    PyObject *identity, *other_identities;
    Py_ssize_t count, bytes;
} Encoded;

/* Encode the current record as a `MessageTuple`, unless that would make the entry too large. */
static Outcome encode_message(Reader *reader, PyObject *topic_name, long long code,
                              Encoded *encoded, PyObject **message) {
    Record *r = &reader->record;
    encoded->count++;
    encoded->bytes += RECORD_OVERHEAD + r->body.size + r->topic.size + r->properties.size;
    if (PyList_Size(reader->messages) + encoded->count > reader->messages_max ||
        encoded->bytes > reader->bytes_left)
        return DECLINED;
    if ((r->body_crc = body_crc(r->body)) < 0)
        return FAILED;
    *message = Py_BuildValue("OLLN", topic_name, r->queue_id, code, encode_record(r));
    return *message ? DONE : FAILED;
}

static Outcome encode_single(Reader *reader, const Placement *placement, PyObject *unique_id,
                             Encoded *encoded) {
    Outcome outcome =
        encode_message(reader, placement->topic_name, placement->code, encoded, &encoded->messages);
    if (outcome != DONE || reader->topic_hash == Py_None)
        return outcome;
    return (encoded->identity = new_identity(reader, unique_id)) ? DONE : FAILED;
}

static Outcome encode_items(Reader *reader, Span rest, Encoded *encoded) {
    if (!(encoded->messages = PyList_New(0)) || !(encoded->other_identities = PyList_New(0)))
        return FAILED;
    while (rest.size) {
        PyObject *message;
        Span id;
        int tags_code;
        if (!take_plain_item(&rest, reader->special_words, &reader->record, &tags_code) ||
            !accepts_type(reader, reader->record.properties) ||
            !find_unique_id(reader->record.properties, &id))
            return DECLINED;
        Outcome outcome = encode_message(reader, reader->topic_name, tags_code, encoded, &message);
        if (outcome != DONE)
            return outcome;
        if (!append_new(encoded->messages, message))
            return FAILED;
        if (reader->topic_hash == Py_None)
            continue;
        PyObject *unique_id = PyUnicode_FromStringAndSize(id.at, id.size);
        PyObject *identity = unique_id ? new_identity(reader, unique_id) : NULL;
        Py_XDECREF(unique_id);
        if (identity && !encoded->identity)
            encoded->identity = identity;
        else if (!append_new(encoded->other_identities, identity))
            return FAILED;
    }
    return DONE;
}

static bool extend(PyObject *list, PyObject *more) {
    return PyList_SetSlice(list, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, more) == 0;
}

/* Add a send to the put batch. This steals the reference to `send`, a `FastSend` whose first
 * element is the index of its first message. */
static Outcome gather(Reader *reader, const Encoded *encoded, PyObject *send) {
    if (!append_new(reader->sends, send))
        return FAILED;
    reader->bytes_left -= encoded->bytes;
    bool added = PyList_Check(encoded->messages)
                     ? extend(reader->messages, encoded->messages) &&
                           extend(reader->other_identities, encoded->other_identities)
                     : PyList_Append(reader->messages, encoded->messages) == 0;
    PyObject *identity = encoded->identity;
    if (added && identity)
        added = PyDict_SetItem(reader->pending, identity, encoded->messages) == 0 &&
                PyDict_SetItem(reader->identities, identity, PyTuple_GetItem(send, 0)) == 0;
    return added ? DONE : FAILED;
}

/* Encode the current record as a single message or as a batch, and add it to the put batch. */
static Outcome store_send(Reader *reader, const SendHeader *header, const Placement *placement,
                          PyObject *unique_id) {
    Span body = reader->record.body;
    Encoded encoded = {};
    Outcome outcome = header->is_batch ? encode_items(reader, body, &encoded)
                                       : encode_single(reader, placement, unique_id, &encoded);
    if (outcome == DONE && encoded.identity)
        outcome = check_is_new(reader, encoded.identity);
    if (outcome == DONE) /* This is the last check, because it has a side effect. */
        outcome = pass_gate(reader, encoded.count);
    if (outcome == DONE) {
        PyObject *fields = Py_BuildValue(
            "((nnOinOLOnO))", PyList_Size(reader->messages), encoded.count, reader->connection,
            (int)header->opaque, PREFIX_BYTES + header->size + body.size, reader->topic_config,
            placement->response_queue_id, placement->response_id, body.size, placement->topic_name);
        /* This is `tuple.__new__(FastSend, fields)`, which runs no Python code. */
        newfunc new_tuple = PyType_GetSlot(&PyTuple_Type, Py_tp_new);
        outcome = gather(reader, &encoded, fields ? new_tuple(reader->send_type, fields, NULL) : NULL);
        Py_XDECREF(fields);
    }
    if (outcome == DONE && placement->on_gathered != Py_None) {
        PyObject *none = PyObject_CallNoArgs(placement->on_gathered);
        outcome = none ? DONE : FAILED;
        Py_XDECREF(none);
    }
    Py_XDECREF(encoded.messages);
    Py_XDECREF(encoded.identity);
    Py_XDECREF(encoded.other_identities);
    return outcome;
}

/* Store a send without special properties. `buffer` holds the `size` bytes of the producer's
 * properties, and has room for the broker's. */
static Outcome store_plain(Reader *reader, const SendHeader *header, char *buffer, Py_ssize_t size,
                           PyObject *unique_id) {
    Span sent = {buffer, size};
    int tags_code;
    if (header->sys_flag & TRANSACTION_PREPARED || !find_tags_code(sent, &tags_code) ||
        (!header->is_batch && !accepts_type(reader, sent)))
        return DECLINED;
    char *end = buffer + size;
    if (end[-1] != '\2')
        *end++ = '\2';
    Record *record = &reader->record;
    record->properties = (Span){buffer, put_span(end, reader->added_properties) - buffer};
    record->topic = reader->topic_text;
    record->queue_id = header->queue_id;
    Placement placement = {reader->topic_name, tags_code, header->queue_id, unique_id, Py_None};
    return store_send(reader, header, &placement, unique_id);
}

/* Read the result of `FastSends._place` into `placement` and the current record. */
static Outcome unpack_placement(PyObject *result, Placement *placement, Record *record) {
    if (result == Py_None)
        return DECLINED;
    if (!result ||
        !PyArg_ParseTuple(result, "ULLy#LUO", &placement->topic_name, &record->queue_id,
                          &placement->code, &record->properties.at, &record->properties.size,
                          &placement->response_queue_id, &placement->response_id,
                          &placement->on_gathered))
        return FAILED;
    record->topic.at = PyUnicode_AsUTF8AndSize(placement->topic_name, &record->topic.size);
    return record->topic.at ? DONE : FAILED;
}

/* Store a message with special properties, such as a delay. The Python code interprets them. */
static Outcome store_special(Reader *reader, const SendHeader *header, Span sent, Span id,
                             PyObject *unique_id) {
    if (header->is_batch)
        return DECLINED;
    Record *record = &reader->record;
    PyObject *result = PyObject_CallFunction(
        reader->place, "OLs#LLL", reader->topic_config, (long long)header->queue_id, sent.at,
        sent.size, (long long)header->sys_flag, record->reconsume_times, record->stored_ms);
    Placement placement;
    Span stored_id; /* The identity depends on the id that is found in the stored properties. */
    Outcome outcome = unpack_placement(result, &placement, record);
    if (outcome == DONE)
        outcome = find_unique_id(record->properties, &stored_id) && equals(id, stored_id)
                      ? store_send(reader, header, &placement, unique_id)
                      : DECLINED;
    Py_XDECREF(result);
    return outcome;
}

static Outcome read_send(Reader *reader, Span json, Span body) {
    SendHeader header;
    char properties[PROPERTIES_BYTES], born_host[HOST_BYTES];
    if (!body.size || body.size > reader->body_bytes_max || !read_send_header(json, &header) ||
        header.properties.size + 1 + reader->added_properties.size > PROPERTIES_BYTES)
        return DECLINED;
    bool is_relayed = has_forwarding_fields(&header);
    if (is_relayed && !read_born_host(header.fields[CLIENT_ADDRESS], born_host))
        return DECLINED;
    Span sent = {properties, unescape(header.properties, properties)}, id;
    if (!find_unique_id(sent, &id))
        return DECLINED;
    Outcome outcome = look_up_topic(reader, header.topic);
    if (outcome != DONE)
        return outcome;
    if (header.queue_id >= reader->queues)
        return DECLINED;
    if (reader->verifier.publisher_secret != Py_None &&
        (outcome = verify_send(&reader->verifier, reader->connection, &header, body)) != DONE)
        return outcome;
    if ((outcome = look_up_gate(reader, &header)) != DONE)
        return outcome;
    if (reader->gate && PyList_Check(reader->gate)) {
        if (is_relayed) /* Rejections here would slow down the other clients of the connection. */
            return DECLINED;
        Py_ssize_t frame_bytes = PREFIX_BYTES + json.size + body.size;
        PyObject *rejected = Py_BuildValue("in", (int)header.opaque, frame_bytes);
        return append_new(reader->gate, rejected) ? DONE : FAILED;
    }
    reader->sent_bytes = sent.size + body.size;

    Record *record = &reader->record;
    record->born_host = is_relayed ? (Span){born_host, HOST_BYTES} : reader->peer;
    record->flag = header.flag;
    record->sys_flag = header.sys_flag & COMPRESSION_BITS;
    record->born_ms = header.born_ms;
    record->reconsume_times = header.reconsume_times;
    record->body = body;
    PyObject *unique_id = PyUnicode_FromStringAndSize(id.at, id.size);
    if (!unique_id)
        return FAILED;
    outcome = contains_any(sent, reader->special_words)
                  ? store_special(reader, &header, sent, id, unique_id)
                  : store_plain(reader, &header, properties, sent.size, unique_id);
    Py_DECREF(unique_id);
    return outcome;
}

PyObject *read_sends(PyObject *, PyObject *arguments) {
    Reader r = {};
    Py_buffer received;
    Py_ssize_t requests_max, requests = 0, used = 0;
    if (!PyArg_ParseTuple(arguments, "y*Oy#Ln(y#y#nO!O!O!OOOO!OO!)(O!O!O!O!O!nn)(Yi)Op", &received,
                          &r.connection, &r.peer.at, &r.peer.size, &r.record.stored_ms,
                          &requests_max,
                          /* rules */
                          &r.record.store_host.at, &r.record.store_host.size,
                          &r.added_properties.at, &r.added_properties.size, &r.body_bytes_max,
                          &PyTuple_Type, &r.special_words, &PyDict_Type, &r.topics, &PyDict_Type,
                          &r.configs, &r.add_topic, &r.place, &r.is_cached, &PyTuple_Type,
                          &r.verifier.member_secrets, &r.gate_for, &PyType_Type,
                          &r.send_type,
                          /* gathered */
                          &PyList_Type, &r.messages, &PyList_Type, &r.sends, &PyDict_Type,
                          &r.identities, &PyList_Type, &r.other_identities, &PyDict_Type,
                          &r.pending, &r.messages_max, &r.bytes_left,
                          /* cache_filter */
                          &r.slots, &r.generation, &r.verifier.publisher_secret,
                          &r.gates_all_topics))
        return NULL;
    Py_ssize_t bytes_left = r.bytes_left;
    Outcome outcome = DONE;
    Span json, body;
    while (requests < requests_max &&
           split_frame((Span){(char *)received.buf + used, received.len - used}, &json, &body) &&
           (outcome = read_send(&r, json, body)) == DONE) {
        requests++;
        used += PREFIX_BYTES + json.size + body.size;
    }
    Py_XDECREF(r.topic);
    Py_XDECREF(r.gate);
    Py_XDECREF(r.verifier.asked);
    PyBuffer_Release(&received);
    if (outcome == FAILED)
        return NULL;
    return Py_BuildValue("nnn", requests, used, bytes_left - r.bytes_left);
}
