# /// script
# dependencies = ["bitsandbytes", "datasets", "peft", "torch", "transformers", "trl"]
# ///
"""Fine-tune a 4-bit language model with LoRA and TRL, on workers that may fail, join and leave.

    pip install ".[transformers]" bitsandbytes peft trl
    curl -O https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/input.txt
    paramserver run examples/finetune_qlora.py input.txt

Each paragraph is one example. Every worker loads the base model itself, and only the adapter is sent
and saved. The result loads with `peft.AutoPeftModelForCausalLM.from_pretrained`.
"""

import argparse
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, set_seed
from trl import SFTConfig, SFTTrainer

import paramserver.transformers

HAS_GPU = torch.cuda.is_available()


def parse_arguments():
    """Return the command line's arguments."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path, help="a text file with blank lines between paragraphs")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M", help="a name or a path")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch-size", type=int, default=8, help="a step has two such batches")
    parser.add_argument("--max-length", type=int, default=128, help="tokens per paragraph")
    parser.add_argument("--save-to", default="adapter")
    return parser.parse_args()


def load_base(name):
    """Load a model in 4 bits, onto this worker's device."""
    quantization = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=torch.float16 if HAS_GPU else torch.float32,
    )
    return AutoModelForCausalLM.from_pretrained(
        name,
        quantization_config=quantization,
        dtype=torch.float32,
        device_map={"": 0 if HAS_GPU else "cpu"},
    )


def main():
    """Train the adapter, and save it."""
    args = parse_arguments()
    set_seed(0)
    paragraphs = [part for part in args.text.read_text().split("\n\n") if part.strip()]
    data = Dataset.from_dict({"text": paragraphs}).train_test_split(test_size=0.02, seed=0)
    settings = SFTConfig(  # which turns gradient checkpointing on
        output_dir=args.save_to,
        max_steps=args.steps,
        max_length=args.max_length,
        per_device_train_batch_size=args.batch_size,
        per_device_eval_batch_size=args.batch_size,
        gradient_accumulation_steps=2,
        optim="paged_adamw_8bit",
        learning_rate=2e-4,
        bf16=False,  # which older cards lack
        fp16=HAS_GPU,
        use_cpu=not HAS_GPU,
        eval_strategy="steps",
        eval_steps=0.25,
        save_strategy="no",  # the run has its own checkpoints
    )
    trainer = SFTTrainer(
        load_base(args.model),
        settings,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        processing_class=AutoTokenizer.from_pretrained(args.model),
        peft_config=LoraConfig(
            task_type="CAUSAL_LM",
            r=16,
            lora_alpha=32,
            lora_dropout=0.05,
            target_modules="all-linear",
        ),
    )
    paramserver.transformers.prepare(trainer)
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
