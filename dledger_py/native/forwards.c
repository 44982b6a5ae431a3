/* A follower's part of a send: copies requests for the leader, and responses for the client. Only
 * the request id and the forwarding fields (access/forwarding.py) are written. */

#include "native.h"

enum { ID_BYTES_MAX = 20, ADDED_BYTES_MAX = 512 /* on the stack */ };

/* A part of a frame's JSON header, and the text that takes its place. */
typedef struct {
    Span old, new;
} Edit;

/* Write a frame with edits, which must be in the order of their positions. */
static char *put_edited(char *frame, Span json, Span body, const Edit *edits, int count) {
    char *header = frame + PREFIX_BYTES, *to = header;
    const char *from = json.at;
    for (const Edit *edit = edits; edit < edits + count; edit++) {
        to = put_span(put_span(to, (Span){from, edit->old.at - from}), edit->new);
        from = edit->old.at + edit->old.size;
    }
    to = put_span(to, (Span){from, json.at + json.size - from});
    put_number(put_number(frame, 4 + (to - header) + body.size, 4), to - header, 4);
    return put_span(to, body);
}

typedef struct {
    PyObject *connection;
    Verifier verifier;
    Span member, client; /* the values of `__forwardedBy` and `__bornHost` */
    Span topic, user;    /* those of the first send, which all others must share */
    long long first_id;
    PyObject *copies, *originals;
} Run;

/* Write the fields of `forwarded_fields`, each after a comma. */
static Outcome write_added_fields(const Run *run, Span signature, char *to, Span *added) {
    char *end = put_span(put_span(to, LITERAL(",\"__forwardedBy\":\"")), run->member);
    end = put_span(put_span(end, LITERAL("\",\"__bornHost\":\"")), run->client);
    if (PyTuple_Size(run->verifier.member_secrets)) {
        end = put_span(end, LITERAL("\",\"__memberSignature\":\""));
        Outcome outcome = sign_origin(PyTuple_GetItem(run->verifier.member_secrets, 0), run->member,
                                      run->client, signature, end);
        if (outcome != DONE)
            return outcome;
        end += MEMBER_SIGNATURE_BYTES;
    }
    *added = (Span){to, put_span(end, LITERAL("\"")) - to};
    return DONE;
}

static Outcome check_send(Run *run, const SendHeader *header, Span body) {
    if (!header->opaque_text.at || !header->topic.size || has_forwarding_fields(header))
        return DECLINED;
    bool has_users = run->verifier.publisher_secret != Py_None;
    Span key = header->fields[ACCESS_KEY], user = has_users && key.at ? key : LITERAL("");
    if (!run->topic.at) {
        run->topic = header->topic;
        run->user = user;
    }
    if (!equals(header->topic, run->topic) || !equals(user, run->user))
        return DECLINED;
    return has_users ? verify_send(&run->verifier, run->connection, header, body) : DONE;
}

static Outcome copy_send(Run *run, Span json, Span body) {
    SendHeader header;
    char id_text[ID_BYTES_MAX], added_text[ADDED_BYTES_MAX];
    Span added;
    Outcome outcome = read_send_header(json, &header) ? check_send(run, &header, body) : DECLINED;
    if (outcome == DONE)
        outcome = write_added_fields(run, header.fields[SIGNATURE], added_text, &added);
    if (outcome != DONE)
        return outcome;

    long long id = run->first_id + PyList_Size(run->copies);
    Edit new_id = {header.opaque_text, {id_text, put_decimal(id_text, id) - id_text}};
    Edit new_fields = {{header.fields_end, 0}, added};
    bool id_is_first = new_id.old.at < new_fields.old.at;
    Edit edits[] = {id_is_first ? new_id : new_fields, id_is_first ? new_fields : new_id};
    Py_ssize_t size = PREFIX_BYTES + json.size + body.size;
    PyObject *copy =
        PyBytes_FromStringAndSize(NULL, size + added.size + new_id.new.size - new_id.old.size);
    if (copy)
        put_edited(PyBytes_AsString(copy), json, body, edits, 2);
    if (!append_new(run->copies, copy))
        return FAILED;

    PyObject *key = PyLong_FromLongLong(id);
    PyObject *original = Py_BuildValue("LLy#", run->first_id, (long long)header.opaque,
                                       json.at - PREFIX_BYTES, size);
    bool is_stored = key && original && PyDict_SetItem(run->originals, key, original) == 0;
    Py_XDECREF(key);
    Py_XDECREF(original);
    return is_stored ? DONE : FAILED;
}

PyObject *forward_sends(PyObject *, PyObject *arguments) {
    Run run = {};
    Py_buffer received;
    int requests_max, first_id;
    if (!PyArg_ParseTuple(arguments, "y*Oiis#s#OO!", &received, &run.connection, &requests_max,
                          &first_id, &run.member.at, &run.member.size, &run.client.at,
                          &run.client.size, &run.verifier.publisher_secret, &PyTuple_Type,
                          &run.verifier.member_secrets))
        return NULL;
    run.first_id = first_id;
    Outcome outcome = is_origin_text(run.member) && is_origin_text(run.client) ? DONE : DECLINED;
    if (!(run.copies = PyList_New(0)) || !(run.originals = PyDict_New()))
        outcome = FAILED;
    Py_ssize_t used = 0;
    Span json, body;
    while (outcome == DONE && PyList_Size(run.copies) < requests_max &&
           split_frame((Span){(char *)received.buf + used, received.len - used}, &json, &body) &&
           (outcome = copy_send(&run, json, body)) == DONE)
        used += PREFIX_BYTES + json.size + body.size;
    PyObject *result = NULL;
    if (outcome != FAILED)
        result = !used ? Py_None
                       : Py_BuildValue("ns#s#OO", used, run.user.at, run.user.size, run.topic.at,
                                       run.topic.size, run.copies, run.originals);
    Py_XDECREF(run.copies);
    Py_XDECREF(run.originals);
    Py_XDECREF(run.verifier.asked);
    PyBuffer_Release(&received);
    return result;
}

/* Consecutive responses to the sends of one run. They are written from `start` to `end`. */
typedef struct {
    long long first_id, highest_id;
    Py_ssize_t count, request_bytes;
    char *start, *end;
} Responses;

static bool ends_with(Span text, Span end) {
    return text.size >= end.size && equals((Span){text.at + text.size - end.size, end.size}, end);
}

/* Find the negative request id of a header that consists of `parts[0]`, the fields, `parts[1]`, the
 * id and `parts[2]`. */
static bool find_id(Span json, const Span parts[3], Span *text, long long *id) {
    if (json.size < parts[0].size || !equals((Span){json.at, parts[0].size}, parts[0]) ||
        !ends_with(json, parts[2]))
        return false;
    const char *end = json.at + json.size - parts[2].size, *at = end;
    *id = 0;
    for (long long unit = 1; at > json.at && end - at < 10 && at[-1] >= '0' && at[-1] <= '9';
         unit *= 10)
        *id -= (*--at - '0') * unit;
    if (at == json.at || *--at != '-')
        return false;
    *text = (Span){at, end - at};
    return ends_with((Span){json.at, at - json.at}, parts[1]);
}

static bool end_responses(PyObject *runs, Responses *r) {
    Py_ssize_t size = r->end - r->start;
    bool is_added =
        !r->count || append_new(runs, Py_BuildValue("LLnny#", r->first_id, r->highest_id, r->count,
                                                    r->request_bytes, r->start, size));
    *r = (Responses){.start = r->start, .end = r->start};
    return is_added;
}

/* Copy a successful response for the client, and remove its send from `originals`. */
static Outcome copy_response(Span json, Span body, const Span parts[3], PyObject *originals,
                             PyObject *runs, Responses *r) {
    Span id_text;
    long long id, first_id;
    if (!find_id(json, parts, &id_text, &id))
        return DECLINED;
    PyObject *key = PyLong_FromLongLong(id), *request;
    if (!key)
        return FAILED;
    PyObject *original = PyDict_GetItem(originals, key);
    Outcome outcome = original ? FAILED : DECLINED;
    int opaque;
    if (original && PyArg_ParseTuple(original, "LiS", &first_id, &opaque, &request) &&
        (first_id == r->first_id || end_responses(runs, r))) {
        char text[ID_BYTES_MAX];
        Edit edit = {id_text, {text, put_decimal(text, opaque) - text}};
        r->end = put_edited(r->end, json, body, &edit, 1);
        r->first_id = first_id;
        r->highest_id = r->count++ && r->highest_id > id ? r->highest_id : id;
        r->request_bytes += PyBytes_Size(request);
        outcome = PyDict_DelItem(originals, key) == 0 ? DONE : FAILED;
    }
    Py_DECREF(key);
    return outcome;
}

PyObject *relay_responses(PyObject *, PyObject *arguments) {
    Span rest, parts[3], json, body;
    PyObject *originals;
    if (!PyArg_ParseTuple(arguments, "y#O!(y#y#y#)", &rest.at, &rest.size, &PyDict_Type, &originals,
                          &parts[0].at, &parts[0].size, &parts[1].at, &parts[1].size, &parts[2].at,
                          &parts[2].size))
        return NULL;
    /* The first third is for the other frames. A longer id cannot double the size of a response. */
    char *buffer = PyMem_Malloc(3 * rest.size + 1), *others_end = buffer;
    if (!buffer)
        return PyErr_NoMemory();
    Responses responses = {.start = buffer + rest.size, .end = buffer + rest.size};
    PyObject *runs = PyList_New(0), *result = NULL;
    Outcome outcome = runs ? DONE : FAILED;
    while (outcome != FAILED && split_frame(rest, &json, &body)) {
        Span frame = {rest.at, PREFIX_BYTES + json.size + body.size};
        if ((outcome = copy_response(json, body, parts, originals, runs, &responses)) == DECLINED)
            others_end = put_span(others_end, frame);
        rest = (Span){rest.at + frame.size, rest.size - frame.size};
    }
    Py_ssize_t others_size = put_span(others_end, rest) - buffer;
    if (outcome != FAILED && end_responses(runs, &responses))
        result = Py_BuildValue("Oy#", runs, buffer, others_size);
    Py_XDECREF(runs);
    PyMem_Free(buffer);
    return result;
}
