"""A classifier of handwritten digits that Lightning trains on several machines. Each sees the images in its own order.

    python examples/gossip_lightning.py --peers hosts.txt

Start it on every machine. Needs Lightning, and scikit-learn for the images: pip install lightning scikit-learn
"""

import argparse
import logging
from typing import Any

import lightning
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import zpala

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--peers", required=True, help="file with a line host:port for every process")
parser.add_argument("--epochs", type=int, default=20)
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")  # shows which processes have connected


class Average(lightning.Callback):
    """Averages the model with those of other machines after every batch."""

    def __init__(self, **arguments: Any) -> None:
        self.arguments = arguments

    def on_train_start(self, trainer: lightning.Trainer, pl_module: lightning.LightningModule) -> None:
        self.gossip = zpala.Gossip(pl_module, trainer.optimizers, **self.arguments)

    def on_train_batch_end(self, *_: Any) -> None:
        self.gossip.step()

    def on_train_end(self, trainer: lightning.Trainer, pl_module: lightning.LightningModule) -> None:
        self.gossip.close()


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch: list[Tensor]) -> Tensor:
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def validation_step(self, batch: list[Tensor]) -> None:
        accuracy = (self.layers(batch[0]).argmax(1) == batch[1]).float().mean()
        print(
            f"step {self.global_step}  accuracy {accuracy:.1%}  "
            f"peers {average.gossip.peers}  distance {average.gossip.distance:.2g}"
        )

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=1e-3)


images, labels = load_digits(return_X_y=True)  # 1,797 images of 8 x 8 pixels
shuffled = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))  # equal on all machines
x, y = torch.tensor(images, dtype=torch.float32)[shuffled] / 16, torch.tensor(labels)[shuffled]
lightning.seed_everything(zpala.rank(options.peers))  # the Gossip object doesn't exist yet
average = Average(peers=options.peers)
trainer = lightning.Trainer(
    max_epochs=options.epochs, num_sanity_val_steps=0, callbacks=[average], logger=False, enable_checkpointing=False
)
trainer.fit(
    Classifier(),
    DataLoader(TensorDataset(x[360:], y[360:]), batch_size=32, shuffle=True),
    DataLoader(TensorDataset(x[:360], y[:360]), batch_size=360),
)
