"""Fine-tune GPT-2 with Hugging Face's Trainer on a text file, on workers that may fail, join and leave.

    pip install ".[transformers]" peft
    curl -O https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
    paramserver run --peers 2 examples/finetune_gpt2.py input.txt --lora

Each paragraph is one example. With --lora, only the gradients of the adapters are sent.
The result loads with `AutoModelForCausalLM.from_pretrained`.
"""

import argparse
from pathlib import Path

from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
    set_seed,
)

import paramserver.transformers


def parse_arguments():
    """Return the command line's arguments."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path, help="a text file with blank lines between paragraphs")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a directory")
    parser.add_argument("--lora", action="store_true", help="train low-rank adapters only")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch-size", type=int, default=16, help="per step, over all workers")
    parser.add_argument("--max-length", type=int, default=64, help="tokens per paragraph")
    parser.add_argument("--learning-rate", type=float, help="default: 5e-5, or 1e-3 with --lora")
    parser.add_argument("--save-to", default="finetuned-gpt2")
    return parser.parse_args()


def main():
    """Fine-tune the model, and save it."""
    args = parse_arguments()
    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(args.model)
    if args.lora:
        from peft import LoraConfig, get_peft_model

        config = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, fan_in_fan_out=True)
        model = get_peft_model(model, config)

    paragraphs = [part for part in args.text.read_text("utf-8").split("\n\n") if part.strip()]
    tokens = tokenizer(paragraphs, truncation=True, max_length=args.max_length).input_ids
    trainer = Trainer(
        model,
        TrainingArguments(
            args.save_to,
            max_steps=args.steps,
            per_device_train_batch_size=args.batch_size,
            learning_rate=args.learning_rate or (1e-3 if args.lora else 5e-5),
            logging_steps=10,
        ),
        DataCollatorForLanguageModeling(tokenizer, mlm=False),
        train_dataset=[{"input_ids": ids} for ids in tokens],
        processing_class=tokenizer,
    )
    paramserver.transformers.prepare(trainer)
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
