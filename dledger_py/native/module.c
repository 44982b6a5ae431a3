/* The function table of the extension module. interface.py describes the functions. */

#include "native.h"

static PyMethodDef functions[] = {
    {"read_sends", read_sends, METH_VARARGS, NULL},
    {"render_answers", render_answers, METH_VARARGS, NULL},
    {"forward_sends", forward_sends, METH_VARARGS, NULL},
    {"relay_responses", relay_responses, METH_VARARGS, NULL},
    {"encode_batch", encode_batch, METH_VARARGS, NULL},
    {"encode_put_messages", encode_put_messages, METH_VARARGS, NULL},
    {"apply_put_messages", apply_put_messages, METH_VARARGS, NULL},
    {"copy_due_records", copy_due_records, METH_VARARGS, NULL},
    {"append_units", append_units, METH_VARARGS, NULL},
    {"plan_reads", plan_reads, METH_VARARGS, NULL},
    {"find_keys", find_keys, METH_VARARGS, NULL},
    {"count_leading", count_leading, METH_VARARGS, NULL},
    {"extract_records", extract_records, METH_VARARGS, NULL},
    {"copy_records", copy_records, METH_VARARGS, NULL},
    {"encode_received_message", encode_received_message, METH_VARARGS, NULL},
    {"split_call_frames", split_call_frames, METH_VARARGS, NULL},
    {"decode_headers", decode_headers, METH_VARARGS, NULL},
    {"read_grpc_send", read_grpc_send, METH_VARARGS, NULL},
    {"encode_integers", encode_integers, METH_VARARGS, NULL},
    {"decode_raft_message", decode_raft_message, METH_VARARGS, NULL},
    {"split_peer_frames", split_peer_frames, METH_VARARGS, NULL},
    {"encode_entries", encode_entries, METH_VARARGS, NULL},
    {"describe_entries", describe_entries, METH_VARARGS, NULL},
    {"walk_entries", walk_entries, METH_VARARGS, NULL},
    {"add_identities", add_identities, METH_VARARGS, NULL},
    {"parse_half", parse_half, METH_VARARGS, NULL},
    {"committed_record", committed_record, METH_VARARGS, NULL},
    {"survey_apache_records", survey_apache_records, METH_VARARGS, NULL},
    {"copy_apache_records", copy_apache_records, METH_VARARGS, NULL},
    {"index_records", index_records, METH_VARARGS, NULL},
    {"sort_numbers", sort_numbers, METH_VARARGS, NULL},
    {},
};

static PyModuleDef definition = {
    .m_base = PyModuleDef_HEAD_INIT,
    .m_name = "dledger_py.native._hot_path",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__hot_path() {
    bool ready = import_crc32() && import_hashes() && intern_queue_attributes();
    return ready ? PyModule_Create(&definition) : NULL;
}
