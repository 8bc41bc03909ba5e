#!/usr/bin/env python3
"""Writes a tiny model for llama.cpp: `tiny_model.py FILE.gguf`. It needs `pip install gguf`.

The weights are random, so the answers are nonsense. The server and its prompt cache work as with a real model.
"""

import string
import sys

try:
    import numpy
    from gguf import GGUFWriter, TokenType
except ImportError as error:
    sys.exit(f"the tiny model needs the Python package {error.name}: run `pip install gguf`, or use your own model")

WIDTH, HEADS, CONTEXT = 32, 2, 65536
# SentencePiece writes a space as U+2581.
LETTERS = "\u2581" + string.ascii_lowercase
# A token is one letter. Other characters of a prompt fall back to their bytes.
TOKENS = {
    "<unk>": TokenType.UNKNOWN,
    "<s>": TokenType.CONTROL,
    "</s>": TokenType.CONTROL,
    **{f"<0x{byte:02X}>": TokenType.BYTE for byte in range(256)},
    **dict.fromkeys(LETTERS, TokenType.NORMAL),
}
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def add_description(model: GGUFWriter) -> None:
    model.add_name("tiny")
    model.add_context_length(CONTEXT)
    model.add_embedding_length(WIDTH)
    model.add_feed_forward_length(WIDTH)
    model.add_block_count(1)
    model.add_head_count(HEADS)
    model.add_layer_norm_rms_eps(1e-5)
    model.add_tokenizer_model("llama")
    model.add_token_list(list(TOKENS))
    model.add_token_types(list(TOKENS.values()))
    model.add_token_scores([0.0] * len(TOKENS))
    model.add_chat_template(CHAT_TEMPLATE)


def add_weights(model: GGUFWriter) -> None:
    random = numpy.random.default_rng(seed=1)
    embedding = random.normal(0, 0.1, (len(TOKENS), WIDTH))
    output = random.normal(0, 0.1, (len(TOKENS), WIDTH))
    # The first dimension gives letters a large lead. So an answer is printable, and ends only at its token limit.
    embedding[:, 0] = 1
    output[-len(LETTERS) :, 0] = 10

    tensors = {"token_embd": embedding, "output": output}
    for name in ["output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"]:
        tensors[name] = numpy.ones(WIDTH)
    for name in ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]:
        tensors[f"blk.0.{name}"] = random.normal(0, 0.02, (WIDTH, WIDTH))
    for name, tensor in tensors.items():
        model.add_tensor(f"{name}.weight", tensor.astype(numpy.float32))


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: tiny_model.py FILE.gguf")
    model = GGUFWriter(sys.argv[1], "llama")
    add_description(model)
    add_weights(model)
    model.write_header_to_file()
    model.write_kv_data_to_file()
    model.write_tensors_to_file()
    model.close()


if __name__ == "__main__":
    main()
