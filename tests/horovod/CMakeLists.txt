# tersum.horovod, with the Python that TERSUM_TORCH_PYTHON names. Skips without PyTorch.
if(TERSUM_SANITIZE OR NOT TARGET tersum-run)
  return()
endif()
add_test(NAME horovod.interface COMMAND tersum-run -n 3 --horovod -- ${TERSUM_TORCH_PYTHON} -B
  ${CMAKE_CURRENT_SOURCE_DIR}/interface_test.py)
add_test(NAME horovod.elastic COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/elastic_test.py)
set_tests_properties(horovod.interface PROPERTIES ENVIRONMENT "PYTHONPATH=${python_startup}")
set_tests_properties(horovod.elastic PROPERTIES ENVIRONMENT "PYTHONPATH=${PROJECT_BINARY_DIR}/python:${python_startup}")
set_tests_properties(horovod.interface horovod.elastic PROPERTIES LABELS "cpu;multiprocess" TIMEOUT 300 PROCESSORS 2
  COST 20 SKIP_RETURN_CODE 77)
