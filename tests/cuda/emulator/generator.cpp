// Gives Python the one part of PyTorch's CUDA generator that only its cuDNN RNNs read. See rnn_dropout.py.

#include <ATen/cuda/CUDAGeneratorImpl.h>

extern "C" bool take_request_to_seed_rnn(at::CUDAGeneratorImpl* generator) { return generator->reset_rnn_state(); }
