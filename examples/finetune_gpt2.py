"""Fine-tune GPT-2 from Hugging Face on a text file, on workers that may fail, join and leave.

    pip install "paramserver[torch]" transformers peft
    curl -O https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
    paramserver run --peers 2 examples/finetune_gpt2.py input.txt --lora

Each paragraph is one example. With --lora, only the gradients of the adapters are sent.
The result loads with `AutoModelForCausalLM.from_pretrained`, or `PeftModel.from_pretrained`.
"""

import argparse
import math
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import paramserver.torch

IGNORED = -100  # the label that the loss leaves out


def parse_arguments():
    """Return the command line's arguments."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path, help="a text file with blank lines between paragraphs")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a directory")
    parser.add_argument("--lora", action="store_true", help="train low-rank adapters only")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch-size", type=int, default=16, help="per step, over all workers")
    parser.add_argument("--max-length", type=int, default=128, help="tokens per paragraph")
    parser.add_argument("--learning-rate", type=float, help="default: 5e-5, or 1e-3 with --lora")
    parser.add_argument("--save-to", type=Path, default=Path("finetuned-gpt2"))
    return parser.parse_args()


def main():
    """Fine-tune the model, and save it."""
    args = parse_arguments()
    torch.manual_seed(0)
    with paramserver.torch.host_first():  # one worker on each machine downloads the files
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        model = AutoModelForCausalLM.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.eos_token
    if args.lora:
        from peft import LoraConfig, get_peft_model

        config = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)
        model = get_peft_model(model, config)

    def collate(paragraphs):
        batch = tokenizer(
            paragraphs,
            padding=True,
            truncation=True,
            max_length=args.max_length,
            return_tensors="pt",
        )
        return {**batch, "labels": batch.input_ids.masked_fill(batch.attention_mask == 0, IGNORED)}

    text = args.text.read_text(encoding="utf-8")
    paragraphs = [part + tokenizer.eos_token for part in text.split("\n\n") if part.strip()]
    loader = DataLoader(paragraphs, args.batch_size, shuffle=True, collate_fn=collate)

    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    groups = [
        {"params": [p for p in trained if p.ndim > 1], "weight_decay": 0.01},
        {"params": [p for p in trained if p.ndim <= 1], "weight_decay": 0.0},  # biases and norms
    ]
    optimizer = torch.optim.AdamW(groups, lr=args.learning_rate or (1e-3 if args.lora else 5e-5))
    scheduler = get_linear_schedule_with_warmup(optimizer, args.steps // 10, args.steps)

    model.train()
    run = paramserver.torch.prepare(model, optimizer, scheduler)
    for _ in run.epochs(math.ceil(args.steps / len(loader))):
        for batch in run.steps(loader):
            optimizer.zero_grad()
            for inputs in batch:
                # The loss is a mean over the predicted tokens, and microbatches differ in their number.
                tokens = (inputs["labels"][:, 1:] != IGNORED).sum()
                run.backward(model(**inputs, use_cache=False).loss, weight=tokens)
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            scheduler.step()
            if run.step + 1 == args.steps:
                break

    if run.is_main:
        model.save_pretrained(args.save_to)
        tokenizer.save_pretrained(args.save_to)


if __name__ == "__main__":
    main()
