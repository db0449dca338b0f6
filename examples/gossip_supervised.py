"""A classifier of handwritten digits that learns on several machines. Each has its own part of the images.

    python examples/gossip_supervised.py --peers hosts.txt

Start it on every machine. The images come with scikit-learn: pip install scikit-learn
"""

import argparse
import logging

import torch
from sklearn.datasets import load_digits
from torch import nn

import zpala

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--peers", required=True, help="file with a line host:port for every process")
parser.add_argument("--epochs", type=int, default=20)
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")  # shows which processes have connected

images, labels = load_digits(return_X_y=True)  # 1,797 images of 8 x 8 pixels
x = torch.tensor(images, dtype=torch.float32).view(-1, 1, 8, 8) / 16
y = torch.tensor(labels)
shuffled = torch.randperm(len(x), generator=torch.Generator().manual_seed(0))  # equal on all machines
test, train = shuffled[:360], shuffled[360:]

model = nn.Sequential(
    nn.Conv2d(1, 16, 3, padding=1),
    nn.BatchNorm2d(16),
    nn.ReLU(),
    nn.Conv2d(16, 32, 3, padding=1),
    nn.BatchNorm2d(32),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Flatten(),
    nn.Linear(512, 10),
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
loss = nn.CrossEntropyLoss()

with zpala.Gossip(model, optimizer, peers=options.peers) as gossip:
    own = train[gossip.rank :: gossip.size]
    step = 0
    for _ in range(options.epochs):
        model.train()
        for batch in torch.split(own[torch.randperm(len(own))], 32):
            optimizer.zero_grad()
            loss(model(x[batch]), y[batch]).backward()
            optimizer.step()
            gossip.step()
            step += 1
        model.eval()
        with torch.no_grad():
            scores = model(x[test])
        accuracy = (scores.argmax(1) == y[test]).float().mean()
        print(
            f"step {step}  loss {loss(scores, y[test]):.4f}  accuracy {accuracy:.1%}  "
            f"peers {gossip.peers}  distance {gossip.distance:.2g}"
        )
