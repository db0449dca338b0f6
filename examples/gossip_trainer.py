"""A small language model that Transformers' Trainer trains on several machines. Each reads the text in its own order.

    python examples/gossip_trainer.py --peers hosts.txt

Start it on every machine. Needs Transformers: pip install 'transformers[torch]'
With PEFT adapters, only the adapters are averaged.
"""

import argparse
import logging
from pydoc_data.topics import topics
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import zpala

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--peers", required=True, help="file with a line host:port for every process")
parser.add_argument("--steps", type=int, default=1000)
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")  # shows which processes have connected


class Average(TrainerCallback):
    """Averages the model with those of other machines after every step."""

    def __init__(self, **arguments: Any) -> None:
        self.arguments = arguments

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self.gossip = zpala.Gossip(objects["model"], objects["optimizer"], **self.arguments)
        # this process joins late: take the others' learning rate, and end with them
        if self.gossip.steps > state.global_step:
            state.global_step = objects["lr_scheduler"].last_epoch = self.gossip.steps

    def on_step_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self.gossip.step()

    def on_log(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if "loss" in objects["logs"]:
            loss, gossip = float(objects["logs"]["loss"]), self.gossip
            print(f"step {state.global_step}  loss {loss:.3f}  peers {gossip.peers}  distance {gossip.distance:.2g}")

    def on_train_end(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self.gossip.close()


text = torch.tensor(list("".join(topics.values()).encode()))  # Python's documentation, one token per byte
data = [{"input_ids": block, "labels": block} for block in torch.split(text, 64)[:-1]]
model = GPT2LMHeadModel(
    GPT2Config(vocab_size=256, n_positions=64, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
)
arguments = TrainingArguments(
    "runs/gossip_trainer",
    seed=zpala.rank(options.peers),  # the Trainer sets the seed before the Gossip object exists
    max_steps=options.steps,
    per_device_train_batch_size=32,
    learning_rate=3e-3,
    logging_steps=20,
    save_strategy="no",
    report_to="none",
)
Trainer(model, arguments, train_dataset=data, callbacks=[Average(peers=options.peers)]).train()
