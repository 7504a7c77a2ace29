"""Train a tiny, randomly initialized Llama through a parameter server to count modulo 16."""

import sys

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import paramserver

STEPS = 300
BATCH = 8
VOCABULARY = 16


def main(address: str) -> None:
    torch.set_num_threads(1)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, num_hidden_layers=1, **sizes))
    parameters = dict(model.named_parameters())
    sequences = (torch.arange(VOCABULARY)[:, None] + torch.arange(8)) % VOCABULARY
    with paramserver.connect_sync(address) as client:
        adam = paramserver.Optimizer(name="adam", learning_rate=0.003)
        table = client.create_table("llama", parameters, optimizer=adam)
        for _ in range(STEPS):
            tokens = sequences[torch.randint(VOCABULARY, (BATCH,))]
            model.zero_grad()
            model(tokens, labels=tokens).loss.backward()
            table.push({name: parameter.grad for name, parameter in parameters.items()})
            model.load_state_dict({name: torch.from_numpy(w) for name, w in table.pull().items()})
    predictions = model(sequences).logits.argmax(dim=-1)
    print(f"accuracy {(predictions == (sequences + 1) % VOCABULARY).float().mean():.3f}")


if __name__ == "__main__":
    main(sys.argv[1])
