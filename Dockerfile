# Images without PyTorch and without a compiler, which do not run as root:
#
#   docker build --target lighthouse -t procguard .        the lighthouse, and all commands
#   docker build --target digits -t procguard-digits .     the same with the example of deploy/kubernetes
#
# An image for your own training takes ProcGuard from the first:
#
#   FROM pytorch/pytorch
#   COPY --from=procguard /wheels /wheels
#   RUN PIP_BREAK_SYSTEM_PACKAGES=1 pip install --no-cache-dir /wheels/*.whl
#   COPY train.py /app/
#   WORKDIR /app
#   USER 10001:10001
#
# PyTorch images from 2.10 on use the system Python, where pip requires that variable (PEP 668).

ARG PYTHON=3.15

FROM python:${PYTHON}-slim AS build
COPY . /source
RUN pip wheel --no-cache-dir --no-deps --wheel-dir /wheels /source \
    && python -m venv --without-pip /opt/procguard \
    && pip --python /opt/procguard install --no-cache-dir "$(echo /wheels/*.whl)[web]"

FROM python:${PYTHON}-slim AS lighthouse
COPY --from=build /wheels /wheels
COPY --from=build /opt/procguard /opt/procguard
ENV PATH=/opt/procguard/bin:$PATH HOME=/tmp PYTHONUNBUFFERED=1
USER 10001:10001
EXPOSE 29510 29511 8080
CMD ["procguard-lighthouse", "--bind=0.0.0.0"]

FROM lighthouse AS digits
USER root
RUN pip --python /opt/procguard install --no-cache-dir "$(echo /wheels/*.whl)[demo]"
USER 10001:10001
CMD ["procguard-run", "--module", "procguard.demo.train_digits"]
