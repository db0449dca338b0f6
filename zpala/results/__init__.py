"""Uses a trained run: evaluation, the policy, ONNX export, videos and plots."""
