"""Trains CartPole, evaluates the agent, draws its learning curve and records a video.

    python examples/train_and_show.py --nodes 2

The plot and the video are in the run directory.
"""

import argparse

import zpala

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=2, help="nodes on this machine, which average their models")
    parser.add_argument(
        "--target-return", type=float, default=475.0, help="stop when the mean return of 100 episodes reaches it"
    )
    options = parser.parse_args()

    run = zpala.train(preset="cartpole", nodes=options.nodes, target_return=options.target_return)
    print(run.evaluate(episodes=10).table())
    print(f"learning curve: {run.plot()}\nvideo: {run.video(run / 'agent.mp4')}")
